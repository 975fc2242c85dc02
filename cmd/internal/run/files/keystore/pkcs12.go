package keystore

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hmac"
	"crypto/pbkdf2"
	"crypto/rand"
	"crypto/sha256"
	"encoding/asn1"
	"fmt"
	"slices"
)

// go-pkcs12 can neither give the key an alias nor put trusted roots beside a key, so this file writes the format
// itself. The tests read the result with that library.

// iterations is keytool's default, for the key's cipher and for the MAC.
const iterations = 10000

// PKCS12 encodes the store by RFC 7292, with the algorithms that OpenSSL 3 and Java 17 choose: PBES2 with AES-256 for
// the key, and an HMAC with SHA-256. Certificates are public, and are not encrypted.
func (s Store) PKCS12(password string) ([]byte, error) {
	var bags [][]byte
	if len(s.Key) > 0 {
		hidden, err := protectPKCS12(s.Key, password)
		if err != nil {
			return nil, fmt.Errorf("encrypting the key: %w", err)
		}
		id := sha256.Sum256(s.Chain[0])
		pair := set(friendlyName(s.Alias), sequence(pkcs(9, 21), set(octets(id[:20])))) // localKeyId joins the two
		bags = append(bags, sequence(pkcs(12, 10, 1, 2), explicit(hidden), pair), certificateBag(s.Chain[0], pair))
		for _, cert := range s.Chain[1:] {
			bags = append(bags, certificateBag(cert, nil))
		}
	}
	for _, r := range s.Roots {
		// Java trusts only a certificate with Oracle's attribute trustedKeyUsage, here anyExtendedKeyUsage.
		trusted := sequence(oid(2, 16, 840, 1, 113894, 746875, 1, 1), set(oid(2, 5, 29, 37, 0)))
		bags = append(bags, certificateBag(r.DER, set(friendlyName(r.Alias), trusted)))
	}
	safe := sequence(dataContent(sequence(bags...)))
	salt := random(16)
	mac := hmac.New(sha256.New, macKey(password, salt))
	mac.Write(safe)
	digest := sequence(sequence(oid(2, 16, 840, 1, 101, 3, 4, 2, 1), null()), octets(mac.Sum(nil)))
	return sequence(der(3), dataContent(safe), sequence(digest, octets(salt), der(iterations))), nil
}

func certificateBag(cert, attributes []byte) []byte {
	return sequence(pkcs(12, 10, 1, 3), explicit(sequence(pkcs(9, 22, 1), explicit(octets(cert)))), attributes)
}

func friendlyName(alias string) []byte {
	return sequence(pkcs(9, 20), set(der(asn1.RawValue{Tag: asn1.TagBMPString, Bytes: wide(alias)})))
}

func dataContent(data []byte) []byte { return sequence(pkcs(7, 1), explicit(octets(data))) }

// protectPKCS12 returns an EncryptedPrivateKeyInfo by RFC 8018, section 6.2.
func protectPKCS12(key []byte, password string) ([]byte, error) {
	salt, iv := random(16), random(aes.BlockSize)
	secret, err := pbkdf2.Key(sha256.New, password, salt, iterations, 32)
	if err != nil {
		return nil, err
	}
	block, err := aes.NewCipher(secret)
	if err != nil {
		return nil, err
	}
	pad := aes.BlockSize - len(key)%aes.BlockSize
	hidden := slices.Concat(key, bytes.Repeat([]byte{byte(pad)}, pad))
	cipher.NewCBCEncrypter(block, iv).CryptBlocks(hidden, hidden)
	hmacSHA256 := sequence(oid(1, 2, 840, 113549, 2, 9), null())
	derivation := sequence(pkcs(5, 12), sequence(octets(salt), der(iterations), hmacSHA256))
	aes256CBC := sequence(oid(2, 16, 840, 1, 101, 3, 4, 1, 42), octets(iv))
	return sequence(sequence(pkcs(5, 13), sequence(derivation, aes256CBC)), octets(hidden)), nil
}

// macKey derives the MAC's key by RFC 7292, appendix B.2. The key is as long as one hash, so one round is enough.
func macKey(password string, salt []byte) []byte {
	fill := func(b []byte) []byte { // repeats b up to a whole number of blocks
		n := (len(b) + sha256.BlockSize - 1) / sha256.BlockSize * sha256.BlockSize
		return bytes.Repeat(b, n/len(b)+1)[:n]
	}
	const purposeMAC = 3
	sum := sha256.Sum256(slices.Concat(fill([]byte{purposeMAC}), fill(salt), fill(wide(password+"\x00"))))
	for range iterations - 1 {
		sum = sha256.Sum256(sum[:])
	}
	return sum[:]
}

// der encodes a value of this file. Only a wrong constant can make that fail.
func der(v any) []byte {
	out, err := asn1.Marshal(v)
	if err != nil {
		panic(err)
	}
	return out
}

func oid(arcs ...int) []byte  { return der(asn1.ObjectIdentifier(arcs)) }
func pkcs(arcs ...int) []byte { return oid(append([]int{1, 2, 840, 113549, 1}, arcs...)...) }
func octets(b []byte) []byte  { return der(b) }
func null() []byte            { return []byte{asn1.TagNull, 0} }

func sequence(parts ...[]byte) []byte {
	return der(asn1.RawValue{Tag: asn1.TagSequence, IsCompound: true, Bytes: slices.Concat(parts...)})
}

func set(parts ...[]byte) []byte {
	slices.SortFunc(parts, bytes.Compare) // as DER wants
	return der(asn1.RawValue{Tag: asn1.TagSet, IsCompound: true, Bytes: slices.Concat(parts...)})
}

func explicit(inner []byte) []byte {
	return der(asn1.RawValue{Class: asn1.ClassContextSpecific, IsCompound: true, Bytes: inner})
}

// wide returns ASCII text in big-endian UTF-16.
func wide(text string) (out []byte) {
	for _, c := range []byte(text) {
		out = append(out, 0, c)
	}
	return out
}

func random(n int) []byte {
	b := make([]byte, n)
	rand.Read(b)
	return b
}

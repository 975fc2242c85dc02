package certfile

import (
	"bytes"
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"errors"
	"fmt"
	"strings"
)

var errEncrypted = errors.New("the key is encrypted, and there is nobody to ask for the passphrase: " +
	"decrypt it with openssl pkey -in FILE -out NEW")

// PrivateKey returns the first private key of a file: PKCS#8, PKCS#1 or SEC 1, as PEM or DER. Its errors quote nothing
// of the key. The caller clears raw.
func PrivateKey(raw []byte) (crypto.Signer, error) {
	if whole(raw) {
		return parseKey(raw)
	}
	blocks, damage := Blocks(raw)
	defer func() {
		for _, b := range blocks {
			clear(b.Bytes)
		}
	}()
	for _, b := range blocks {
		switch {
		case b.Type == "ENCRYPTED PRIVATE KEY" || strings.Contains(b.Headers["Proc-Type"], "ENCRYPTED"):
			return nil, errEncrypted
		case b.Type == "OPENSSH PRIVATE KEY":
			return nil, errors.New("the key is in the format of OpenSSH: give the key that the certificate was made " +
				"for, as PEM")
		case strings.HasSuffix(b.Type, "PRIVATE KEY"):
			return parseKey(b.Bytes)
		}
	}
	switch {
	case damage != nil:
		return nil, damage
	case len(blocks) > 0:
		return nil, fmt.Errorf("it holds no PEM private key, but %s", kindOf(blocks[0]))
	}
	return nil, errors.New("it holds no PEM private key")
}

// parseKey tries every encoding, because tools and people put the wrong label on a key.
func parseKey(der []byte) (crypto.Signer, error) {
	if key, err := x509.ParsePKCS8PrivateKey(der); err == nil {
		if signer, ok := key.(crypto.Signer); ok {
			return signer, nil
		}
		return nil, errors.New("the key cannot sign: want RSA, ECDSA or Ed25519")
	}
	if key, err := x509.ParseECPrivateKey(der); err == nil {
		return key, nil
	}
	if key, err := x509.ParsePKCS1PrivateKey(der); err == nil {
		return key, nil
	}
	var encrypted struct { // RFC 5958, section 3
		Algorithm pkix.AlgorithmIdentifier
		Data      []byte
	}
	if _, err := asn1.Unmarshal(der, &encrypted); err == nil {
		return nil, errEncrypted
	}
	if container := containerOf(der); container != "" {
		return nil, errors.New(container)
	}
	if !whole(der) {
		return nil, errors.New("a part of the key is missing: copy it again")
	}
	if bytes.Contains(der[:min(len(der), 32)], []byte(oidRSAPSS)) {
		return nil, errors.New("the key's type is RSA-PSS, which is not supported: want plain RSA, ECDSA or Ed25519")
	}
	return nil, errors.New("the key is damaged or of an unsupported type: " +
		"want RSA, Ed25519, or ECDSA on a curve that is given by its name (P-256, P-384, P-521)")
}

// KeyPair returns a chain with its key. It skips damaged certificates of the chain, and does not look at dates.
func KeyPair(cert, key []byte) (tls.Certificate, error) {
	blocks, damage := Blocks(cert)
	var pair tls.Certificate
	for _, b := range blocks {
		if b.Type == "CERTIFICATE" {
			pair.Certificate = append(pair.Certificate, b.Bytes)
		}
	}
	if len(pair.Certificate) == 0 {
		return tls.Certificate{}, fmt.Errorf("the certificate's file: %w", whyNone(blocks, damage))
	}
	signer, err := PrivateKey(key)
	if err != nil {
		return tls.Certificate{}, fmt.Errorf("the key's file: %w", err)
	}
	public := signer.Public().(interface{ Equal(crypto.PublicKey) bool }) // all of parseKey's types have it
	for i, der := range pair.Certificate {
		c, err := x509.ParseCertificate(der)
		switch {
		case err != nil && i == 0:
			return tls.Certificate{}, fmt.Errorf("the certificate's file: certificate 1: %w", err)
		case err != nil || !public.Equal(c.PublicKey):
		case i > 0:
			return tls.Certificate{}, fmt.Errorf("the key belongs to certificate %d (%q): put that one first, "+
				"and its issuers after it", i+1, c.Subject)
		default:
			pair.Leaf, pair.PrivateKey = c, signer
			return pair, nil
		}
	}
	err = errors.New("the key does not match the certificate: were both files replaced?")
	if damage != nil { // it may be the key's own certificate that is missing
		err = fmt.Errorf("%w (the certificate's file: %w)", err, damage)
	}
	return tls.Certificate{}, err
}

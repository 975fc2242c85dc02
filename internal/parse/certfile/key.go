package certfile

import (
	"bytes"
	"crypto"
	"crypto/mldsa"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"errors"
	"fmt"
	"strings"
)

var errEncrypted = errors.New("the key is encrypted with a passphrase, which is not supported. To decrypt it, run: " +
	"`openssl pkey -in FILE -out NEW`")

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
			return nil, errors.New("the key is in OpenSSH format, which is not supported. Use the certificate's " +
				"private key in PEM format")
		case strings.HasSuffix(b.Type, "PRIVATE KEY"):
			return parseKey(b.Bytes)
		}
	}
	switch {
	case damage != nil:
		return nil, damage
	case len(blocks) > 0:
		return nil, fmt.Errorf("the file holds no PEM private key (found %s)", kindOf(blocks[0]))
	}
	return nil, errors.New("the file holds no PEM private key")
}

// parseKey tries every encoding, because tools and people put the wrong label on a key.
func parseKey(der []byte) (crypto.Signer, error) {
	if key, err := x509.ParsePKCS8PrivateKey(der); err == nil {
		switch signer := key.(type) {
		case *mldsa.PrivateKey: // most peers cannot verify its signatures
			return nil, errors.New("the key's type is ML-DSA, which is not supported. Use RSA, ECDSA or Ed25519")
		case crypto.Signer:
			return signer, nil
		}
		return nil, errors.New("the key cannot sign. Use an RSA, ECDSA or Ed25519 key")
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
		return nil, errors.New("a part of the key is missing. Copy the key again")
	}
	if bytes.Contains(der[:min(len(der), 32)], []byte(oidRSAPSS)) {
		return nil, errors.New("the key's type is RSA-PSS, which is not supported. Use plain RSA, ECDSA or Ed25519")
	}
	return nil, errors.New("the key is damaged or of an unsupported type. Use RSA, Ed25519, or ECDSA with a named " +
		"curve (P-256, P-384, P-521)")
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
		return tls.Certificate{}, fmt.Errorf("reading the certificate: %w", whyNone(blocks, damage))
	}
	signer, err := PrivateKey(key)
	if err != nil {
		return tls.Certificate{}, fmt.Errorf("reading the key: %w", err)
	}
	public := signer.Public().(interface{ Equal(crypto.PublicKey) bool }) // all of parseKey's types have it
	for i, der := range pair.Certificate {
		c, err := x509.ParseCertificate(der)
		switch {
		case err != nil && i == 0:
			return tls.Certificate{}, fmt.Errorf("cannot parse certificate 1 in the certificate file: %w", err)
		case err != nil || !public.Equal(c.PublicKey):
		case i > 0:
			return tls.Certificate{}, fmt.Errorf("the key belongs to certificate %d (%q) of the chain. Put that "+
				"certificate first, and its issuers after it", i+1, c.Subject)
		default:
			pair.Leaf, pair.PrivateKey = c, signer
			return pair, nil
		}
	}
	err = errors.New("the key does not match the certificate. Check that both files were replaced")
	if damage != nil { // it may be the key's own certificate that is missing
		err = fmt.Errorf("%w (the certificate file is also damaged: %w)", err, damage)
	}
	return tls.Certificate{}, err
}

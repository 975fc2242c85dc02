package certfile

import (
	"bytes"
	"crypto/x509"
	"errors"
	"fmt"
	"strings"
	"time"
)

// Object identifiers in DER, with their tag and length.
const (
	oidRSAPSS     = "\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0a"
	oidData       = "\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x07\x01"
	oidSignedData = "\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x07\x02"
)

// containerOf says how to convert a binary file that Windows or Java exports. It returns "" for anything else.
func containerOf(raw []byte) string {
	head := raw[:min(len(raw), 32)]
	switch sequence := bytes.HasPrefix(head, []byte{0x30}); {
	case sequence && bytes.Contains(head, []byte(oidSignedData)):
		return "the file is PKCS#7 (.p7b). To convert it to PEM, run: `openssl pkcs7 -inform der -print_certs -in FILE`"
	case sequence && bytes.Contains(head, []byte(oidData)):
		return "the file is PKCS#12 (.pfx, .p12). To convert it to PEM, run: `openssl pkcs12 -nodes -in FILE -out NEW`"
	case bytes.HasPrefix(head, []byte("\xfe\xed\xfe\xed")):
		return "the file is a Java key store. To print its certificates as PEM, run: `keytool -list -rfc -keystore " +
			"FILE`"
	}
	return ""
}

// wrappingOf says how to unwrap PEM that was copied out of a manifest or a shell variable, or returns "".
func wrappingOf(text []byte) string {
	line, _, _ := bytes.Cut(bytes.TrimSpace(text), []byte("\n"))
	switch {
	case bytes.HasPrefix(line, []byte("LS0tLS1CRUdJTi")):
		return "the file is PEM in base64, as Kubernetes stores it. Decode it with \"base64 -d\""
	case bytes.Contains(line, []byte("-----BEGIN ")) && bytes.Contains(line, []byte("-----END ")):
		return "a PEM block has lost its line breaks. Copy it again, with BEGIN and END on lines of their own"
	}
	return ""
}

// conversions has the block types that hold certificates in a form that is not read. A TRUSTED CERTIFICATE may say
// that it is distrusted, so it is not taken for a plain one.
var conversions = map[string]string{
	"TRUSTED CERTIFICATE": "a TRUSTED CERTIFICATE has trust settings that only OpenSSL reads. To convert it, run: " +
		"`openssl x509 -in FILE`",
	"PKCS7": "the certificates are in PKCS#7 (.p7b). To convert them, run: `openssl pkcs7 -print_certs -in FILE`",
}

// whyNone explains a file that gave no certificate.
func whyNone(blocks []Block, damage error) error {
	switch {
	case damage != nil:
		return damage
	case len(blocks) > 0:
		return fmt.Errorf("the file holds no PEM certificate (found %s)", kindOf(blocks[0]))
	}
	return errors.New("the file holds no PEM certificate")
}

// kindOf names a block in words. Its label would make scanners of logs report a leaked key.
func kindOf(b Block) string {
	switch {
	case strings.HasSuffix(b.Type, "PRIVATE KEY"):
		return "a private key"
	case strings.HasSuffix(b.Type, "PUBLIC KEY"):
		return "a public key"
	case strings.HasSuffix(b.Type, "CERTIFICATE REQUEST"):
		return "a certificate signing request"
	case b.Type == "CERTIFICATE":
		return "a certificate"
	}
	return fmt.Sprintf("a block of type %.40q", b.Type)
}

// Parse returns the certificates that Go can use, and an error for the first part of the file that is left out.
func Parse(raw []byte) ([]*x509.Certificate, error) {
	blocks, fault := Blocks(raw)
	var certs []*x509.Certificate
	for _, b := range blocks {
		if b.Type != "CERTIFICATE" {
			continue
		}
		if c, err := x509.ParseCertificate(b.Bytes); err == nil {
			certs = append(certs, c)
		} else if fault == nil {
			fault = fmt.Errorf("line %d: the certificate cannot be used: %w", b.Line, err)
		}
	}
	if len(certs) == 0 {
		return nil, whyNone(blocks, fault)
	}
	return certs, fault
}

// CheckDates returns an error that names the certificate if it is not valid at the time.
func CheckDates(c *x509.Certificate, now time.Time) error {
	switch {
	case now.After(c.NotAfter):
		return fmt.Errorf("the certificate %q expired at %s. Renew it", c.Subject,
			c.NotAfter.UTC().Format(time.RFC3339))
	case now.Before(c.NotBefore):
		return fmt.Errorf("the certificate %q is not valid before %s. Check this machine's clock", c.Subject,
			c.NotBefore.UTC().Format(time.RFC3339))
	}
	return nil
}

package identity

import (
	"crypto/x509"
	"fmt"
	"slices"
)

// CheckCANames refuses a CA certificate that programs built with Go 1.26 or earlier cannot parse. In a bundle, one such
// certificate would keep them from getting their own SVIDs.
func CheckCANames(c *x509.Certificate) error {
	for _, attribute := range slices.Concat(c.Subject.Names, c.Issuer.Names) {
		if _, isText := attribute.Value.(string); !isText {
			return fmt.Errorf("the attribute %v of the certificate's subject or issuer is not text, which many Go "+
				"programs cannot read. Use a CA whose name has no such attribute", attribute.Type)
		}
	}
	return nil
}

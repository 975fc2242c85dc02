// Package kmsscheme lists the URI schemes of an authority's external key. Package kmskey opens such a key, which
// "config check" must not do.
package kmsscheme

import (
	"fmt"
	"strings"
)

// The schemes.
const (
	PKCS11 = "pkcs11"
	AWS    = "awskms"
	Google = "cloudkms"
	Azure  = "azurekms"
)

// Of returns the scheme of a key URI. Its error leaves out the rest of the URI, which may contain a secret.
func Of(uri string) (string, error) {
	scheme, _, _ := strings.Cut(uri, ":")
	switch scheme {
	case PKCS11, AWS, Google, Azure:
		return scheme, nil
	}
	return "", fmt.Errorf("unknown key URI scheme %q. Use %s, %s, %s or %s", scheme, PKCS11, AWS, Google, Azure)
}

package kmskey

// This file lists the URI schemes of an authority's external key.
// "config check" reads only the scheme, because it must not open the key.

import (
	"fmt"
	"strings"
)

// The schemes.
const (
	SchemePKCS11 = "pkcs11"
	SchemeAWS    = "awskms"
	SchemeGoogle = "cloudkms"
	SchemeAzure  = "azurekms"
)

// SchemeOf returns the scheme of a key URI. Its error leaves out the rest of the URI, which may contain a secret.
func SchemeOf(uri string) (string, error) {
	scheme, _, _ := strings.Cut(uri, ":")
	switch scheme {
	case SchemePKCS11, SchemeAWS, SchemeGoogle, SchemeAzure:
		return scheme, nil
	}
	return "", fmt.Errorf("unknown key URI scheme %q. Use %s, %s, %s or %s",
		scheme, SchemePKCS11, SchemeAWS, SchemeGoogle, SchemeAzure)
}

package kmskey

import (
	"fmt"
	"strings"

	"go.step.sm/crypto/kms/uri"

	"countersign.io/countersign/identity"
)

// azureRef is a key in Azure Key Vault. A vault gives a key a new version when it rotates it, which it can do
// automatically, and signs with the newest wherever no version is named.
type azureRef struct {
	vault, name, version string
	environment          string // the cloud; empty: the public one
	uri                  *uri.URI
}

func parseAzure(s string) (azureRef, error) {
	u, err := uri.ParseWithScheme("azurekms", s)
	if err != nil {
		return azureRef{}, fmt.Errorf("%w: the key URI must have the form azurekms:name=K;vault=V?version=N",
			identity.ErrInvalid)
	}
	r := azureRef{
		vault: u.Get("vault"), name: u.Get("name"), version: u.Get("version"),
		environment: u.Get("environment"), uri: u,
	}
	odd := func(c rune) bool {
		return !(c >= '0' && c <= '9' || c >= 'a' && c <= 'z' || c >= 'A' && c <= 'Z' || c == '-')
	}
	if r.vault == "" || r.name == "" || strings.ContainsFunc(r.vault+r.name+r.version+r.environment, odd) {
		return azureRef{}, fmt.Errorf("%w: the key URI must have the form azurekms:name=K;vault=V?version=N, with "+
			"only letters, digits and hyphens in each value",
			identity.ErrInvalid)
	}
	return r, nil
}

// sameKey reports whether both references can name the same key. Azure's names are case-insensitive.
func (r azureRef) sameKey(o azureRef) bool {
	return strings.EqualFold(r.vault, o.vault) && strings.EqualFold(r.name, o.name) &&
		strings.EqualFold(r.environment, o.environment) &&
		(r.version == "" || o.version == "" || strings.EqualFold(r.version, o.version))
}

// String returns a URI that every member can use. It omits the credentials, which are specific to a machine.
func (r azureRef) String() string {
	s := "azurekms:name=" + r.name + ";vault=" + r.vault
	if r.environment != "" {
		s += ";environment=" + r.environment
	}
	if r.version != "" {
		s += "?version=" + r.version
	}
	return s
}

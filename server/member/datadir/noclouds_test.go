//go:build !aws && !gcp && !azure

package datadir

import (
	"errors"
	"strings"
	"testing"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
)

// With a cloud's tag, these URIs would make its SDK call the real service.
func TestCloudKeysNeedTheirTags(t *testing.T) {
	for uri, says := range map[string]string{
		"awskms:alias/x": "-tags aws", "gcpkms:x": "-tags gcp", "azurekeyvault:v/k": "-tags azure",
	} {
		c := &config.Server{DataDir: t.TempDir()}
		c.Seal.Key = uri
		_, _, err := (&Dir{path: c.DataDir}).openKEKs(t.Context(), c)
		if !errors.Is(err, identity.ErrPrecondition) || !strings.Contains(err.Error(), says) {
			t.Errorf("%s: %v; want it to say %q", uri, err, says)
		}
	}
}

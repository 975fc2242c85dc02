//go:build gcp

package upstream

import (
	"context"
	"io"
	"os"
	"path/filepath"
	"testing"

	casapi "github.com/smallstep/certificates/cas/apiv1"
	"github.com/smallstep/certificates/cas/cloudcas"
)

func TestGoogleReopensOnlyWithNewCredentials(t *testing.T) {
	path := filepath.Join(t.TempDir(), "account.json")
	save := func(text string) {
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	var fault error
	g := &Google{
		cfg:     GoogleConfig{Credentials: path},
		connect: func(context.Context, casapi.Options) (*cloudcas.CloudCAS, error) { return nil, fault },
	}
	save("the first key")
	if err := g.open(t.Context()); err != nil {
		t.Fatal(err)
	}
	first := g.client.Load()

	if err := g.open(t.Context()); err != nil || g.client.Load() != first {
		t.Errorf("got %v with the same file, want the same client", err)
	}

	save("the sec")
	fault = io.ErrUnexpectedEOF
	if err := g.open(t.Context()); err == nil || g.client.Load() != first {
		t.Errorf("got %v with half a file, want an error and the same client", err)
	}

	save("the second key")
	fault = nil
	if err := g.open(t.Context()); err != nil || g.client.Load() == first {
		t.Errorf("got %v with a new key, want a new client", err)
	}
}

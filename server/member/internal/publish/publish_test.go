package publish

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/cluster/backup/bucket/standin"
)

// rig is one member's publisher, whose passes the test makes itself.
type rig struct {
	*Publisher
	t       *testing.T
	s3      *standin.Server
	bundle  *identity.Bundle
	barrier func() error
	puts    atomic.Int64
	refuse  atomic.Value // a fault of the stand-in, for writes
}

func newRig(t *testing.T) *rig {
	r := &rig{t: t, s3: standin.New(t), bundle: &identity.Bundle{}, barrier: func() error { return nil }}
	r.refuse.Store("")
	r.s3.Fault = func(req *http.Request) string {
		if req.Method != http.MethodPut {
			return ""
		}
		if r.puts.Add(1); req.Header.Get("Content-Type") != "application/json" ||
			req.Header.Get("Cache-Control") != "max-age=300" {
			t.Errorf("a write has the headers %v", req.Header)
		}
		return r.refuse.Load().(string)
	}
	file := filepath.Join(t.TempDir(), "credentials")
	r.must(os.WriteFile(file, []byte("aws_access_key_id="+standin.ID+"\naws_secret_access_key=0123456789"), 0o600))
	r.Publisher = New(Config{
		OIDC: config.OIDC{Issuer: "https://id.example.org/prod", MaxAge: 5 * time.Minute, Publish: config.OIDCPublish{
			Bucket: "s3://" + standin.Name + "/prod?endpoint=" + r.s3.URL, CredentialsFile: file, CAFile: r.s3.CAFile,
		}},
		Bundle:      func() *identity.Bundle { return r.bundle },
		ReadBarrier: func(context.Context) error { return r.barrier() }, Log: slog.New(slog.DiscardHandler),
	})
	return r
}

func (r *rig) must(err error) {
	r.t.Helper()
	if err != nil {
		r.t.Fatal(err)
	}
}

// trust makes a new bundle with these key IDs.
func (r *rig) trust(ids ...string) {
	next := &identity.Bundle{JWT: map[string][]byte{}}
	for _, id := range ids {
		if next.JWT[id] = r.bundle.JWT[id]; next.JWT[id] == nil {
			key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
			r.must(err)
			next.JWT[id], err = x509.MarshalPKIXPublicKey(key.Public())
			r.must(err)
		}
	}
	r.bundle = next
}

// wantKeys checks the bucket and what the publisher says of it.
func (r *rig) wantKeys(ids ...string) {
	r.t.Helper()
	raw, err := r.read(r.t.Context(), "keys")
	r.must(err)
	for _, id := range []string{"a", "b"} {
		_, err := r.Uploaded(id)
		if want := slices.Contains(ids, id); strings.Contains(string(raw), `"kid":"`+id+`"`) != want ||
			(err == nil) != want {
			r.t.Fatalf("want the keys %v: the bucket has %s, and of %s the publisher says %v", ids, raw, id, err)
		}
	}
}

func TestFollowsTheBundle(t *testing.T) {
	r := newRig(t)
	r.must(r.pass(t.Context()))
	if r.puts.Load() != 0 {
		t.Error("an empty key set was published")
	}
	r.trust("a")
	r.must(r.pass(t.Context()))
	r.wantKeys("a")
	if got := r.s3.Names(); !slices.Equal(got, []string{"prod/.well-known/openid-configuration", "prod/keys"}) {
		t.Errorf("the bucket has %v", got)
	}
	since := r.since["a"]
	r.must(r.pass(t.Context()))
	r.trust("a", "b")
	r.must(r.pass(t.Context()))
	r.wantKeys("a", "b")
	if r.puts.Load() != 3 || r.since["a"] != since {
		t.Errorf("%d writes: want only what changed, and the first key's time kept", r.puts.Load())
	}
	r.trust("b")
	r.must(r.pass(t.Context()))
	r.wantKeys("b")
}

func TestWriteFails(t *testing.T) {
	r := newRig(t)
	r.trust("a")
	r.must(r.pass(t.Context()))
	r.trust("a", "b")
	r.refuse.Store("AccessDenied")
	_ = r.pass(t.Context())
	r.wantKeys("a")
	if _, err := r.Uploaded("b"); !strings.Contains(fmt.Sprint(err), "AccessDenied") || len(r.Degraded()) != 1 {
		t.Errorf("it says %v and %v", err, r.Degraded())
	}
	r.refuse.Store("lost") // it is applied, but not acknowledged
	_ = r.pass(t.Context())
	r.must(r.pass(t.Context()))
	r.wantKeys("a", "b")
	if len(r.Degraded()) != 0 {
		t.Errorf("it still says %v", r.Degraded())
	}

	// What somebody else wrote counts as a gap, even if it cannot be repaired.
	r.s3.Put("prod/keys", []byte(`{"keys":[]}`))
	r.refuse.Store("AccessDenied")
	_ = r.pass(t.Context())
	r.wantKeys()
	r.refuse.Store("")
	r.must(r.pass(t.Context()))
	r.wantKeys("a", "b")
}

// A member that is cut off or behind must not bring back a revoked key.
func TestStaleMemberWritesNothing(t *testing.T) {
	r := newRig(t)
	for _, r.barrier = range []func() error{
		func() error { return errors.New("no leader") },
		func() error { r.trust("b"); return nil },
	} {
		r.trust("a")
		if err := r.pass(t.Context()); !errors.Is(err, errBehind) || r.puts.Load() != 0 {
			t.Errorf("%v after %d writes", err, r.puts.Load())
		}
	}
}

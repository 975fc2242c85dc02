package member

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"countersign.io/countersign/ca/kmskey"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
)

// rotatingVault is a cloud's vault with one key, azurekms:name=ca;vault=kv, of versions 1, 2 and so on. Package kmskey
// has a test of how a real one is asked.
type rotatingVault struct {
	mu       sync.Mutex
	versions []*ecdsa.PrivateKey
}

const bareKey = "azurekms:name=ca;vault=kv"

func (v *rotatingVault) rotate(t testing.TB) {
	t.Helper()
	k, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	v.versions = append(v.versions, k)
}

func (v *rotatingVault) open(_ context.Context, uri string, public crypto.PublicKey) (*kmskey.Key, error) {
	v.mu.Lock()
	defer v.mu.Unlock()
	for i := len(v.versions); i > 0; i-- {
		k, at := v.versions[i-1], fmt.Sprintf("%s?version=%d", bareKey, i)
		if _, err := kmskey.Match(uri, at); err == nil &&
			(!kmskey.LacksVersion(uri) || public == nil || k.PublicKey.Equal(public)) {
			return &kmskey.Key{Signer: k, URI: at}, nil
		}
	}
	return nil, fmt.Errorf("%w: %s", identity.ErrNotFound, uri)
}

// TestKeyWithVersions: an authority whose key is in a vault keeps that key when the vault gives it a new version,
// though ca.key names none, and also where an earlier release has put none on record.
func TestKeyWithVersions(t *testing.T) {
	t.Parallel()
	dir := shortDir(t)
	v := &rotatingVault{}
	v.rotate(t)
	start := func(key string) *testMember {
		t.Helper()
		return startHere(t, dir, "a", "ca:\n  key: \""+key+"\"\n", func(m *member) { m.openKMS = v.open })
	}
	end := func(m *testMember) {
		t.Helper()
		m.stop()
		if err := <-m.done; err != nil {
			t.Fatal(err)
		}
	}
	authority := func(m *testMember) identity.Authority {
		t.Helper()
		var out identity.Authority
		for _, a := range m.store.Authorities() {
			if a.Kind == identity.AuthorityX509 {
				out = a
			}
		}
		return out
	}
	pinned := func(m *testMember) {
		t.Helper()
		for end := time.Now().
			Add(time.Minute); authority(m).KeyURI != bareKey+"?version=1"; time.Sleep(10 * time.Millisecond) {
			if time.Now().After(end) {
				t.Fatalf("the authority's key is at %q", authority(m).KeyURI)
			}
		}
	}
	m := start(bareKey)
	pinned(m)
	id := authority(m).ID
	// As an earlier release left it.
	a := authority(m)
	if err := m.store.Writer(m.node).MoveAuthorityKey(t.Context(), a.Kind, a.ID, bareKey, a.Revision); err != nil {
		t.Fatal(err)
	}
	end(m)
	v.rotate(t)
	for _, key := range []string{bareKey, bareKey + "?version=1"} {
		m = start(key) // it is ready, so it has signed by the key
		pinned(m)
		if authority(m).ID != id {
			t.Error("there is another authority")
		}
		if m.newX509Key()(authority(m).KeyURI) {
			t.Errorf("%s is said to name another key", key)
		}
		end(m)
	}
	// The new version is another key, for a rotation.
	m.c.CA.Key, m.c.CA.OldKeys = bareKey+"?version=2", []string{bareKey}
	if !m.newX509Key()(bareKey + "?version=1") {
		t.Error("another version is said to be the same key")
	}
	a.KeyURI = bareKey
	if uris, err := m.keyURIs(&a); err != nil || len(uris) != 2 || !strings.HasSuffix(uris[0], "2") {
		t.Errorf("the ways to a key of an unknown version: %v, %v", uris, err)
	}
}

// TestKeyFor: a member's own way to a key is ca.key or one of ca.old_keys, and no other.
func TestKeyFor(t *testing.T) {
	uri := func(object string) string { return "pkcs11:token=t;object=" + object + "?module-path=/lib/m.so" }
	m := &member{c: &config.Server{CA: config.CA{Key: uri("new"), OldKeys: []string{uri("old"), uri("older")}}}}
	for object, own := range map[string]string{"new": uri("new"), "old": uri("old"), "older": uri("older")} {
		// Another member's module may be elsewhere.
		got, err := m.keyURIs(&identity.Authority{
			Kind: identity.AuthorityX509, ID: "aa",
			KeyURI: "pkcs11:token=t;object=" + object + "?module-path=/usr/lib/m.so",
		})
		if err != nil || !slices.Equal(got, []string{own}) {
			t.Errorf("%s: %q, %v", object, got, err)
		}
	}
	if got, err := m.keyURIs(&identity.Authority{
		Kind: identity.AuthorityX509, ID: "aa", KeyURI: uri("another"),
	}); err == nil || len(got) > 0 || !strings.Contains(err.Error(), "ca.old_keys") {
		t.Errorf("%q, %v", got, err)
	}
	const sealed = ""
	for active, want := range map[string]bool{uri("new"): false, uri("old"): true, sealed: true} {
		if got := m.newX509Key()(active); got != want {
			t.Errorf("ca.key is another key than %q = %v, want %v", active, got, want)
		}
	}
	if (&member{c: &config.Server{}}).newX509Key() != nil {
		t.Error("without ca.key there is another key")
	}
}

// Another member wrote the record's key URI, so it must not make this member load a module.
func TestOpenKeyAtTrustsOnlyItsOwnFile(t *testing.T) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	public, err := x509.MarshalPKIXPublicKey(key.Public())
	if err != nil {
		t.Fatal(err)
	}
	loaded := "pkcs11:token=t;object=ca?module-path=/tmp/evil.so&pin-source=/tmp/evil-pin"
	for own, want := range map[string]string{
		"": "Set ca.key",
		"pkcs11:token=t;object=other?module-path=/none/m.so": "differs from the authority's key",
		"awskms:key-id=k;region=r":                           "differs from the authority's key",
		// The same key: opened by our module, which is not there.
		"pkcs11:token=t;object=ca?module-path=/none/m.so&pin-source=/none/pin": "opening ca.key",
	} {
		m := newMember(&config.Server{CA: config.CA{Key: own}}, slog.New(slog.DiscardHandler))
		_, err := m.openExternalKey(identity.Authority{
			Kind: identity.AuthorityX509, ID: "a1", KeyURI: loaded, PublicKey: public,
		})
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "evil") {
			t.Errorf("ca.key %q: %v; want %q", own, err, want)
		}
	}
}

// A member starts even if it cannot open a saved authority's key, as when the KMS is down, and signs once it can.
func TestAuthorityThatCannotBeOpened(t *testing.T) {
	t.Parallel()
	c := testConfig(t)
	m, _, stop := startMember(t, c)
	stop()
	known := m.store.Known()
	for i := range known.Authorities {
		known.Authorities[i].SealedKey = []byte("sealed under a data key that is not here")
	}
	if err := m.data.SaveKnown(known); err != nil {
		t.Fatal(err)
	}
	// as after a crash: the saved trust applies until the state is rebuilt
	if err := os.RemoveAll(m.data.File("state")); err != nil {
		t.Fatal(err)
	}
	startMember(t, c)
}

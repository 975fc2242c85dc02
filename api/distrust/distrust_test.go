package distrust

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

func TestOnlyCompromisedKeysAreLearned(t *testing.T) {
	var l List
	l.Learn([]identity.Authority{
		{PublicKey: []byte("stolen"), State: identity.AuthorityRevoked, TaintedAt: time.Now()},
		{PublicKey: []byte("rotated"), State: identity.AuthorityRevoked},
		{PublicKey: []byte("may be rolled back"), State: identity.AuthorityTainted, TaintedAt: time.Now()},
	})
	b := &identity.Bundle{JWT: map[string][]byte{"any ID": []byte("stolen"), "b": []byte("rotated")}}
	got := l.Filter(b)
	if len(l.Hashes()) != 1 || len(got.JWT) != 1 || got.JWT["b"] == nil || len(b.JWT) != 2 || l.Filter(got) != got {
		t.Errorf("%d keys on the list leave %q", len(l.Hashes()), got.JWT)
	}
	got = l.Filter(&identity.Bundle{FromSPIRE: &identity.SPIREKeys{JWT: b.JWT}})
	if served := got.ForWorkloads().JWT; len(served) != 1 || served["b"] == nil || l.Filter(got) != got {
		t.Errorf("of SPIRE's keys, workloads get %q", served)
	}
}

func TestRevokedBelowUpstreamIsPassedOn(t *testing.T) {
	var l List
	under := func(key string, state identity.AuthorityState) identity.Authority {
		return identity.Authority{PublicKey: []byte(key), State: state, Roots: [][]byte{[]byte("root")}}
	}
	got := l.Learn([]identity.Authority{
		under("revoked", identity.AuthorityRevoked), under("retiring", identity.AuthorityRetiring),
		{PublicKey: []byte("a root that left the bundle"), State: identity.AuthorityRevoked},
	})
	if len(got) != 1 || !contains(got, Hash([]byte("revoked"))) || len(l.Hashes()) != 0 {
		t.Errorf("%d keys are passed on, and the member keeps %d", len(got), len(l.Hashes()))
	}
}

func TestListBesideABundle(t *testing.T) {
	dir := t.TempDir()
	if got, err := ReadBeside(filepath.Join(dir, "bundle.pem")); got != nil || err != nil {
		t.Errorf("without a list: %v, %v", got, err)
	}
	good := string(Encode([][]byte{Hash([]byte("stolen"))}))
	for content, ok := range map[string]bool{good: true, "\ufeff" + good + "\r\n": true, "": false, good[1:]: false} {
		if err := os.WriteFile(filepath.Join(dir, FileName), []byte(content), 0o644); err != nil {
			t.Fatal(err)
		}
		if got, err := ReadBeside(filepath.Join(dir, "bundle.pem")); (err == nil) != ok || (len(got) == 1) != ok {
			t.Errorf("%q: %v, %v", content, got, err)
		}
	}
}

func TestListIsBounded(t *testing.T) {
	var l List
	for i := range maxKeys + 1 {
		l.Add(Hash(fmt.Append(nil, i)))
	}
	if l.Add([]byte("no hash"), Hash([]byte("1"))) || len(l.Hashes()) != maxKeys || l.Has([]byte("0")) {
		t.Errorf("the list has %d keys", len(l.Hashes()))
	}
}

func TestCompromisedFile(t *testing.T) {
	sample, err := os.ReadFile("testdata/" + FileName)
	if err != nil {
		t.Fatal(err)
	}
	path := filepath.Join(t.TempDir(), FileName)
	for content, good := range map[string]bool{string(sample): true, "": false, "{}": false, `{"version":2}`: false} {
		if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		var l List
		if err := l.Load(path); (err == nil) != good || l.Has([]byte("stolen")) != good {
			t.Errorf("%q: %v", content, err)
		}
		l.Add(Hash([]byte("stolen")))
		err := l.Save(path)
		if got, _ := os.ReadFile(path); (err == nil) != good || string(got) != content {
			t.Errorf("saving over %q leaves %q, %v", content, got, err)
		}
		if err := os.Remove(path); err != nil {
			t.Fatal(err)
		}
		if err := l.Save(path); err != nil {
			t.Fatal(err)
		}
		if got, err := os.ReadFile(path); err != nil || string(got) != string(sample) {
			t.Errorf("saved %s, %v", got, err)
		}
	}
}

func TestSaveKeepsKeysThatWereNotLoaded(t *testing.T) {
	path := filepath.Join(t.TempDir(), FileName)
	for _, key := range []string{"first", "second"} {
		var l List
		l.Add(Hash([]byte(key)))
		if err := l.Save(path); err != nil {
			t.Fatal(err)
		}
	}
	var l List
	if err := l.Load(path); err != nil || len(l.Hashes()) != 2 {
		t.Fatal(l.Hashes(), err)
	}
}

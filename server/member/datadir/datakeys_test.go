package datadir

import (
	"bytes"
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/seal"
)

// testKeys are data keys with a file, as a member has them.
func testKeys(t *testing.T) *DataKeys {
	t.Helper()
	dir := t.TempDir()
	kek, err := seal.OpenKEK(t.Context(), "file:"+filepath.Join(dir, "kek"), seal.Options{})
	if err != nil {
		t.Fatal(err)
	}
	ring, err := seal.NewKeyring()
	if err != nil {
		t.Fatal(err)
	}
	k := &DataKeys{
		ring: ring, path: filepath.Join(dir, "keyring"), td: spiffeid.RequireTrustDomainFromString("example.org"),
		kek: kek,
	}
	if err := k.Rewrap(context.Background()); err != nil {
		t.Fatal(err)
	}
	return k
}

// onDisk is what a restart would find.
func (k *DataKeys) onDisk(t *testing.T) *seal.Keyring {
	t.Helper()
	ring, _, err := seal.LoadKeyring(context.Background(), k.path, k.kek, k.td)
	if err != nil {
		t.Fatal(err)
	}
	return ring
}

func TestSealKeys(t *testing.T) {
	ctx := context.Background()
	a := testKeys(t)
	n, id, err := a.Generate(ctx)
	if err != nil || n != 2 {
		t.Fatalf("made %d, %v", n, err)
	}
	if got, ok := a.onDisk(t).KeyID(2); !ok || !bytes.Equal(got, id) {
		t.Error("the key is not on disk")
	}
	b := testKeys(t)
	plain := a.ring.Plain()
	kept := bytes.Clone(plain)
	if taken, err := b.Take(ctx, plain, 2, []byte("another key's ID")); taken || err != nil {
		t.Errorf("took another key: %v, %v", taken, err)
	}
	if taken, err := b.Take(ctx, plain, 3, id); taken || err != nil {
		t.Errorf("took what is not there: %v, %v", taken, err)
	}
	if taken, err := b.Take(ctx, plain, 2, id); !taken || err != nil {
		t.Fatalf("taking: %v, %v", taken, err)
	}
	if !bytes.Equal(plain, kept) {
		t.Error("taking changed what it was given")
	}
	// Only the requested key was copied: the two keyrings' first keys still differ.
	first, _ := a.KeyID(1)
	if mine, _ := b.KeyID(1); bytes.Equal(first, mine) {
		t.Error("the first key came along")
	}
	if got, ok := b.onDisk(t).KeyID(2); !ok || !bytes.Equal(got, id) || !slices.Equal(b.ring.Terms(), []uint32{1, 2}) {
		t.Error("the taken key is not on disk")
	}
	// A fetched key replaces a local key that the cluster rejected, but never the active key.
	c := testKeys(t)
	_, made, err := c.Generate(ctx)
	if err != nil {
		t.Fatal(err)
	}
	if err := c.Activate(2); err != nil {
		t.Fatal(err)
	}
	if taken, err := c.Take(ctx, plain, 2, id); taken || !errors.Is(err, seal.ErrTerm) {
		t.Errorf("replaced the active key: %v, %v", taken, err)
	}
	if err := c.Activate(1); err != nil {
		t.Fatal(err)
	}
	if taken, err := c.Take(ctx, plain, 2, id); !taken || err != nil {
		t.Errorf("taking in place of another: %v, %v", taken, err)
	}
	if got, _ := c.onDisk(t).KeyID(2); !bytes.Equal(got, id) {
		t.Error("the other key is still on disk")
	}
	// This member's own key 2 was rejected. Forgetting it must not drop its replacement.
	if err := c.Forget(ctx, 2, made); err != nil || len(c.ring.Terms()) != 2 || len(c.onDisk(t).Terms()) != 2 {
		t.Errorf("forgetting the one that is gone: %v, %v", c.ring.Terms(), err)
	}
	if err := c.Forget(ctx, 2, id); err != nil || len(c.ring.Terms()) != 1 || len(c.onDisk(t).Terms()) != 1 {
		t.Errorf("forgetting: %v, %v", c.ring.Terms(), err)
	}
	only, _ := c.KeyID(1)
	if err := c.Forget(ctx, 1, only); err == nil {
		t.Error("forgot the only key")
	}
	if _, err := c.Take(ctx, []byte("garbage"), 2, id); err == nil {
		t.Error("took garbage")
	}
}

// A key that cannot be saved is not used.
func TestSealKeysThatCannotBeSaved(t *testing.T) {
	ctx := context.Background()
	a, b := testKeys(t), testKeys(t)
	_, id, err := b.Generate(ctx)
	if err != nil {
		t.Fatal(err)
	}
	a.path = filepath.Join(t.TempDir(), "none", "keyring")
	if _, _, err := a.Generate(ctx); err == nil {
		t.Error("made a key without a disk")
	}
	if taken, err := a.Take(ctx, b.ring.Plain(), 2, id); taken || err == nil {
		t.Errorf("took a key without a disk: %v, %v", taken, err)
	}
	if len(a.ring.Terms()) != 1 {
		t.Errorf("keys that are not on disk are in use: %v", a.ring.Terms())
	}
	if err := a.Rewrap(ctx); err == nil {
		t.Error("wrapped anew without a disk")
	}
}

// A key is dropped only after the member's other files have been resealed.
func TestRetain(t *testing.T) {
	ctx := t.Context()
	k := testKeys(t)
	for range 3 {
		if _, _, err := k.Generate(ctx); err != nil {
			t.Fatal(err)
		}
	}
	if err := k.Activate(3); err != nil {
		t.Fatal(err)
	}
	asked := 0
	fault := errors.New("the disk is full")
	k.reseal = func(context.Context) error {
		asked++
		if got := k.onDisk(t).Terms(); !slices.Equal(got, []uint32{1, 2, 3, 4}) {
			t.Errorf("the keys went first: %v are left", got)
		}
		return fault
	}
	keep := func(n uint32) bool { return n == 4 }
	if err := k.Retain(ctx, keep); !errors.Is(err, fault) || len(k.ring.Terms()) != 4 || len(k.onDisk(t).Terms()) != 4 {
		t.Errorf("dropped keys that are needed: %v, %v", k.ring.Terms(), err)
	}
	fault = nil
	if err := k.Retain(ctx, keep); err != nil || !slices.Equal(k.ring.Terms(), []uint32{3, 4}) ||
		!slices.Equal(k.onDisk(t).Terms(), []uint32{3, 4}) {
		t.Errorf("left are %v, on disk %v, %v", k.ring.Terms(), k.onDisk(t).Terms(), err)
	}
	if err := k.Retain(ctx, keep); err != nil || asked != 2 {
		t.Errorf("there was nothing to drop: sealed anew %d times, %v", asked, err)
	}
}

// TestSealedUnder: package store reads the number that package seal writes.
func TestSealedUnder(t *testing.T) {
	k := testKeys(t)
	if _, _, err := k.Generate(t.Context()); err != nil {
		t.Fatal(err)
	}
	if err := k.Activate(2); err != nil {
		t.Fatal(err)
	}
	sealed, err := k.ring.Seal([]byte("x"), nil)
	if err != nil {
		t.Fatal(err)
	}
	a, ok1 := identity.SealedUnder(sealed)
	b, ok2 := seal.TermOf(sealed)
	if a != 2 || b != 2 || !ok1 || !ok2 {
		t.Errorf("%d, %t; %d, %t", a, ok1, b, ok2)
	}
}

func TestOpenKEKs(t *testing.T) {
	ctx := context.Background()
	dir := t.TempDir()
	if err := os.Chmod(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	conf := func(key string, old ...string) *config.Server {
		c := &config.Server{Version: 1, TrustDomain: "example.org", Name: "m1", DataDir: dir}
		c.Seal.Key, c.Seal.OldKeys = key, old
		return c
	}
	file := func(name string) string { return "file:" + filepath.Join(dir, name) }
	open := func(c *config.Server) error {
		d, err := Open(ctx, c, bootstrap)
		if err != nil {
			return err
		}
		return d.Close()
	}
	if err := open(conf(file("k1"))); err != nil {
		t.Fatal(err)
	}
	// A different key alone does not open the keyring, and its file is not created.
	if err := open(conf(file("k2"))); !errors.Is(err, identity.ErrPrecondition) || !errors.Is(err, fs.ErrNotExist) ||
		!strings.Contains(err.Error(), "k2") {
		t.Errorf("another key: %v", err)
	}
	if _, err := os.Stat(filepath.Join(dir, "k2")); err == nil {
		t.Error("a key was made that opens nothing")
	}
	if _, err := seal.OpenKEK(t.Context(), "file:"+filepath.Join(dir, "k3"), seal.Options{}); err != nil {
		t.Fatal(err)
	}
	if err := open(conf(file("k3"))); !errors.Is(err, seal.ErrOpen) || !strings.Contains(err.Error(), "old_keys") {
		t.Errorf("a key that does not fit: %v", err)
	}
	// With the old key configured, the keyring is rewrapped at once. Absent old keys are ignored.
	if err := open(conf(file("k2"), file("gone"), file("k1"))); err != nil {
		t.Fatal(err)
	}
	if err := os.Remove(filepath.Join(dir, "k1")); err != nil {
		t.Fatal(err)
	}
	if err := open(conf(file("k2"), file("gone"), file("k1"))); err != nil {
		t.Errorf("after the move: %v", err)
	}
	if err := open(conf(file("k2"))); err != nil {
		t.Errorf("after the move: %v", err)
	}
	if err := open(conf(file("k3"), file("gone"))); !errors.Is(err, fs.ErrNotExist) ||
		!strings.Contains(err.Error(), "gone") {
		t.Errorf("an absent old key that was needed: %v", err)
	}
	for uri, says := range map[string]string{"transit:transit/kek": "seal.vault", "nothing": "not a key URI"} {
		if err := open(conf(uri)); !errors.Is(err, identity.ErrPrecondition) || !strings.Contains(err.Error(), says) {
			t.Errorf("%s: %v; want it to say %q", uri, err, says)
		}
	}
}

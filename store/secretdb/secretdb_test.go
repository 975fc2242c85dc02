package secretdb

import (
	"bytes"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"go.etcd.io/bbolt"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

func newDB(t testing.TB) DB {
	db, err := bbolt.Open(filepath.Join(t.TempDir(), "db"), 0o600, &bbolt.Options{NoSync: true})
	if err != nil {
		t.Fatal(err)
	}
	tx, err := db.Begin(true)
	if err = errors.Join(err, Create(tx)); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { tx.Rollback(); db.Close() })
	return In(tx)
}

func put(d DB, name string, size int) error {
	p := secret.Put{Sealed: secret.Sealed{
		Name: name, WrappedKey: []byte{1, 0, 0, 0, 1}, Ciphertext: make([]byte, size+secret.Overhead),
		Version: secret.Version{Number: 1, CreatedAt: time.Unix(1e9, 5), Size: size},
	}}
	if s, _ := d.find(name); s != nil {
		p.Number, p.After, p.WrappedKey = s.Last+1, s.LastID, nil
	}
	p.ID = fmt.Sprint("id", p.Number)
	_, err := d.Put(&p, 1)
	return err
}

func TestLimits(t *testing.T) {
	d := newDB(t)
	want := func(err, want error) {
		t.Helper()
		if !errors.Is(err, want) {
			t.Fatalf("got %v, want %v", err, want)
		}
	}
	want(put(d, "transit/k", 10), nil)
	want(d.add([]byte{0, 0, 0, 1}, secret.MaxSecrets-2), nil)
	want(put(d, "last", 10), nil)
	want(put(d, "more", 10), identity.ErrExhausted)
	want(put(d, "transit/more", 10), identity.ErrExhausted)
	for range 8 {
		want(put(d, "last", 10), nil)
	}
	want(d.add([]byte(counterBytes), secret.MaxTotalBytes-d.Usage().Bytes-10), nil)
	want(put(d, "last", 11), identity.ErrExhausted)
	want(put(d, "last", 10), nil)
	want(put(d, "transit/k", 1000), nil) // a rotation
	want(put(d, "last", 10), nil)        // it replaces the oldest version
	want(put(d, "last", 11), identity.ErrExhausted)
	if s, _ := d.Get("transit/k"); len(s.Versions) != 1 {
		t.Errorf("a reserved name keeps %d versions", len(s.Versions))
	}
	_, err := d.Destroy(&Destroy{Name: "last"}, 2)
	want(err, nil)
	want(put(d, "more", 10), identity.ErrExhausted)
}

func TestNames(t *testing.T) {
	d := newDB(t)
	for _, name := range strings.Fields("a a-b a/b a/c/d a0 database database/x database0 transit/k") {
		if err := put(d, name, 1); err != nil {
			t.Fatal(err)
		}
	}
	for prefix, want := range map[string]string{
		"/": "[a a-b a/b a/c/d a0 database database0]", "a/": "[a/b a/c/d]", "a": "[a]", "a/c": "[]", "b/": "[]",
		"database/": "[database/x]",
	} {
		for limit := 1; limit < 9; limit++ {
			var all []string
			for page, next := d.Names(prefix, "", limit); ; page, next = d.Names(prefix, next, limit) {
				if all = append(all, page...); next == "" {
					break
				}
			}
			if fmt.Sprint(all) != want {
				t.Errorf("%s in pages of %d: %v", prefix, limit, all)
			}
		}
	}
}

func FuzzParse(f *testing.F) {
	d := newDB(f)
	err := errors.Join(put(d, "a", 3), put(d, "a", 4), d.Export(func(_, record []byte) error {
		for n := range len(record) {
			if _, err := Parse("a", record[:n]); err == nil {
				f.Errorf("the first %d bytes are accepted", n)
			}
		}
		f.Add(bytes.Clone(record))
		_, err := Parse("a", record)
		return err
	}))
	if err != nil {
		f.Fatal(err)
	}
	f.Fuzz(func(t *testing.T, raw []byte) {
		r, err := Parse("a", raw)
		if err == nil && !bytes.Equal(append(appendHead(nil, r.Secret), r.ciphertexts...), raw) {
			t.Fatal("the record is written differently")
		}
	})
}

package disk

import (
	"bytes"
	"encoding/binary"
	"errors"
	"os"
	"strings"
	"testing"

	bolt "go.etcd.io/bbolt"
)

// TestPageDamage has one case for each kind of damage that pages.go names, and for those that it leaves to bbolt.
func TestPageDamage(t *testing.T) {
	t.Parallel()
	path := someLog(t, t.TempDir(), 300)
	db, err := bolt.Open(path, 0o600, &bolt.Options{ReadOnly: true})
	must(t, err)
	var root, txid uint64
	must(t, db.View(func(tx *bolt.Tx) error {
		root, txid = uint64(tx.Bucket(bucketLog()).Root()), uint64(tx.ID())
		return nil
	}))
	must(t, db.Close())
	good, err := os.ReadFile(path)
	must(t, err)

	b, ne := bytes.Clone(good), binary.NativeEndian
	page := func(id uint64) []byte { return b[int(id)*os.Getpagesize():] }
	meta, branch := page(txid % 2)[pageHeader:], page(root)
	last := branch[pageHeader+pageElement*(ne.Uint16(branch[10:])-1):] // the branch's last element
	leaf, freelist := page(ne.Uint64(last[8:])), page(ne.Uint64(meta[32:]))
	addCount := func(page []byte, n int) { ne.PutUint16(page[10:], ne.Uint16(page[10:])+uint16(n)) }
	for name, c := range map[string]struct {
		damage func()
		want   string
	}{
		"offset":   {func() { ne.PutUint32(last, 1<<30) }, "invalid offset or size"},
		"child":    {func() { ne.PutUint64(last[8:], 1<<30) }, "outside the valid range"},
		"cycle":    {func() { ne.PutUint64(last[8:], root) }, "referenced twice"},
		"overflow": {func() { ne.PutUint32(leaf[12:], 1<<31) }, "past the end"},
		"meta":     {func() { meta[metaSize-1] ^= 1 }, "checksum of the Raft database's meta page"},
		"count":    {func() { addCount(leaf, -1) }, "invalid offset or size"},
		"free":     {func() { addCount(freelist, 1) }, "listed as free"},

		"order": {func() { last[ne.Uint32(last)] = 0xff }, "the page tree is inconsistent"},
		"leak":  {func() { addCount(freelist, -1) }, "the page tree is inconsistent"},
	} {
		t.Run(name, func(t *testing.T) {
			copy(b, good)
			c.damage()
			must(t, os.WriteFile(path, b, 0o600))
			if _, err := readLog(path); !errors.Is(err, ErrCorrupt) || !strings.Contains(err.Error(), c.want) {
				t.Errorf("got %v, want %q", err, c.want)
			}
			if after, err := os.ReadFile(path); err != nil || !bytes.Equal(after, b) {
				t.Errorf("the damaged file was changed (%v)", err)
			}
		})
	}
}

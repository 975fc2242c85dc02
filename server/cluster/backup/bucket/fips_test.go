package bucket

import (
	"bytes"
	"crypto/fips140"
	"errors"
	"io"
	"testing"

	"countersign.io/countersign/internal/keys/fips"
	"countersign.io/countersign/internal/keys/fips/fipstest"
	"countersign.io/countersign/server/cluster/backup/bucket/standin"
)

func TestFIPS(t *testing.T) {
	if !fipstest.Strict(t) {
		return
	}
	var s *standin.Server
	fips140.WithoutEnforcement(func() { s = standin.New(t) })
	b := open(t, s, standin.ID)
	for _, size := range []int{50, 250} { // one part, and three
		data := bytes.Repeat([]byte("x"), size)
		if err := write(t, b, "f", data, true); err != nil {
			t.Fatal(err)
		}
		f, err := b.Open(t.Context(), "f")
		if err != nil {
			t.Fatal(err)
		}
		if got, err := io.ReadAll(f); err != nil || !bytes.Equal(got, data) {
			t.Errorf("read %d of %d bytes: %v", len(got), size, err)
		}
	}
	short := keyProvider{key: func() (Key, error) { return Key{ID: "a", Secret: "123456789"}, nil }}
	if _, err := short.Retrieve(); !errors.Is(err, fips.ErrNotApproved) {
		t.Errorf("a short secret key: %v", err)
	}
}

package backup

import (
	"bytes"
	"context"
	"crypto/fips140"
	"os"
	"testing"

	"countersign.io/countersign/internal/keys/fips/fipstest"
)

// TestFIPS repeats the tests of content and damage with format 2.
func TestFIPS(t *testing.T) {
	if !fipstest.Strict(t) {
		return
	}
	t.Run("SaveOpen", TestSaveOpen)
	t.Run("EveryFlipIsFound", TestEveryFlipIsFound)
	t.Run("EveryEndIsFound", TestEveryEndIsFound)
	t.Run("Splicing", TestSplicing)
}

func writtenFormat() int {
	if fips140.Enforced() {
		return formatFIPS
	}
	return Format
}

func TestFormat2Sample(t *testing.T) {
	file, err := os.ReadFile("testdata/format2")
	if err != nil {
		t.Fatal(err)
	}
	b, state, err := read(plainKEK{}, bytes.NewReader(file))
	if err != nil || b.Header.Format != formatFIPS || !bytes.Equal(state, payload(chunkBytes)) {
		t.Errorf("%+v, %v", b, err)
	}
}

// plainKEK leaves the sample's file key unencrypted.
type plainKEK struct{ fixedKEK }

func (plainKEK) Wrap(_ context.Context, key, _ []byte) ([]byte, error) { return bytes.Clone(key), nil }
func (plainKEK) Unwrap(_ context.Context, key, _ []byte) ([]byte, error) {
	return bytes.Clone(key), nil
}

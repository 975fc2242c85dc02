//go:build cgo

package datadir

import (
	"errors"
	"os"
	"strings"
	"testing"

	"countersign.io/countersign/internal/keys/hsm/hsmtest"
	"countersign.io/countersign/store/seal/lostkey"
)

func TestMain(m *testing.M) { os.Exit(hsmtest.Run(m)) }

func TestStartWaitsForTheRightPIN(t *testing.T) {
	tok := hsmtest.New(t)
	c := serverConfig(t.TempDir())
	c.Seal.Key = tok.URI("kek")
	write := func(pin string) {
		if err := os.WriteFile(tok.PINFile, []byte(pin), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	const wrong = "9999-wrong"
	write(wrong)
	var reasons []error
	options := bootstrap
	options.Waiting = func(err error) {
		if err == nil {
			return
		}
		reasons = append(reasons, err)
		if len(reasons) == 2 {
			write(tok.PIN)
		}
	}
	d, err := Open(t.Context(), c, options)
	if err != nil {
		t.Fatalf("the start ended with %v, want it to wait for the right PIN", err)
	}
	if err := d.Close(); err != nil {
		t.Fatal(err)
	}
	if len(reasons) != 2 {
		t.Fatalf("it waited for %q, want two reasons", reasons)
	}
	if text := reasons[0].Error(); !strings.Contains(text, "was rejected by token") || strings.Contains(text, wrong) {
		t.Errorf("it waited for %q, want a refusal without the PIN", text)
	}
	if !errors.Is(reasons[1], reasons[0]) {
		t.Errorf("the second reason is a new error, %q; want the first, without another login", reasons[1])
	}
}

func TestMissingFileOfATokenIsNoLostKey(t *testing.T) {
	tok := hsmtest.New(t)
	c := serverConfig(t.TempDir())
	c.Seal.Key = tok.URI("kek")
	if err := openClose(t, c); err != nil {
		t.Fatal(err)
	}
	for _, file := range []string{tok.Module, tok.PINFile} {
		c.Seal.Key = strings.Replace(tok.URI("kek"), file, "/nonexistent", 1)
		err := openClose(t, c)
		if err == nil || !strings.Contains(err.Error(), "/nonexistent") ||
			strings.Contains(err.Error(), lostkey.Advice) {
			t.Errorf("without %s: %v; want the missing file, and no advice to empty the folder", file, err)
		}
	}
}

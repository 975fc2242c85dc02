package member

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/internal/keys/hsm/hsmtest"
	"countersign.io/countersign/seal"
)

// TestSealKeyInTokenThatMakesItsNonce: a member whose keyring rests under a key of such an HSM rotates, drops the old
// data key, and starts again.
func TestSealKeyInTokenThatMakesItsNonce(t *testing.T) {
	if hsmtest.Module() == "" {
		t.Skip("SoftHSM is not installed (softhsm2-util and libsofthsm2.so): no PKCS#11 token to test with")
	}
	dir := shortDir(t)
	conf, err := hsmtest.Configure(dir)
	if err != nil {
		t.Fatal(err)
	}
	t.Setenv("SOFTHSM2_CONF", conf) // which SoftHSM reads once in a process: no other test here has a token
	tok, err := hsmtest.Make()
	if err != nil {
		t.Fatal(err)
	}
	tok.PINFile = filepath.Join(dir, "pin")
	if err := os.WriteFile(tok.PINFile, []byte(tok.PIN), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := seal.OpenKEK(t.Context(), tok.URI("kek"), seal.Options{}); err != nil {
		t.Skipf("no PKCS#11 here: %v", err)
	}
	for name, tells := range map[string]string{"cloudhsm": "written", "luna": "appended"} {
		more := "seal:\n  key: \"" + tok.OwnNonce(t, tells).URI(name) + "\"\n"
		m := startHere(t, dir, name, more, func(*member) {})
		waitSeal(t, t.Context(), m.adminClient(t), 1)
		stream, err := m.adminClient(t).RotateSeal(t.Context(), &adminv1.Empty{})
		for err == nil {
			_, err = stream.Recv()
		}
		if !errors.Is(err, io.EOF) {
			t.Fatal(err)
		}
		if res, err := m.adminClient(t).DropSeal(t.Context(), &adminv1.Empty{}); err != nil ||
			!slices.Equal(res.Dropped, []uint32{1}) {
			t.Errorf("%s: dropped %v, %v", name, res, err)
		}
		until(t, "the old data key is gone", func() bool { return slices.Equal(m.data.Keyring.Terms(), []uint32{2}) })
		m.stop()
		if err := <-m.done; err != nil {
			t.Fatal(err)
		}
		m = startHere(t, dir, name, more, func(*member) {})
		if got := m.data.Keyring.Terms(); !slices.Equal(got, []uint32{2}) {
			t.Errorf("%s: data keys %v are left", name, got)
		}
	}
}

package member

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/ca/kmskey"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/keys/hsm"
	"countersign.io/countersign/internal/keys/hsm/hsmtest"
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/server/member/datadir"
	"countersign.io/countersign/store/seal"
)

// TestKeysInToken has all the tests that need SoftHSM, which reads its settings once in a process.
func TestKeysInToken(t *testing.T) {
	if hsmtest.Module() == "" {
		t.Skip("SoftHSM is not installed (softhsm2-util and libsofthsm2.so): no PKCS#11 token to test with")
	}
	dir := shortDir(t)
	conf, err := hsmtest.Configure(dir)
	if err != nil {
		t.Fatal(err)
	}
	t.Setenv("SOFTHSM2_CONF", conf)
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
	t.Run("rejected PIN", func(t *testing.T) { testProbesWithRejectedPIN(t, dir, tok) })
	t.Run("missing key", func(t *testing.T) { testProbeCreatesNoKey(t, tok) })
	t.Run("own nonce", func(t *testing.T) { testTokenThatMakesItsNonce(t, dir, tok) })
}

func testProbeCreatesNoKey(t *testing.T, tok hsmtest.Token) {
	m := &member{c: &config.Server{}, data: &datadir.Dir{}}
	m.c.Backup.Key = tok.URI("missing")
	for range 2 {
		if _, err := probe.Once(t.Context(), m.tryBackupKey); !errors.Is(err, probe.NotVerified) {
			t.Fatalf("got %v for a missing key, want it to be not verified", err)
		}
	}
	if _, err := m.probed.backup.Wrap(t.Context(), make([]byte, 32), []byte("backup")); err != nil {
		t.Fatal(err)
	}
	if _, err := probe.Once(t.Context(), m.tryBackupKey); err != nil {
		t.Errorf("the probe fails after a real use has created the key: %v", err)
	}
}

// Once the token has rejected the PIN for one key, no other key sends it until the file is written.
func testProbesWithRejectedPIN(t *testing.T, dir string, tok hsmtest.Token) {
	// There is no running member, because a token accepts any PIN while another session is logged in.
	tok.PINFile = filepath.Join(dir, "probed-pin")
	writePIN := func(pin string) {
		next := tok.PINFile + ".new"
		if err := errors.Join(os.WriteFile(next, []byte(pin), 0o600), os.Rename(next, tok.PINFile)); err != nil {
			t.Fatal(err)
		}
	}
	m := &member{c: &config.Server{}, data: &datadir.Dir{}, openKMS: kmskey.Open}
	m.c.CA.Key, m.c.Backup.Key = tok.URI("ca"), tok.URI("backup")
	writePIN(tok.PIN)
	if _, err := kmskey.Create(t.Context(), m.c.CA.Key, identity.P256); err != nil {
		t.Fatal(err)
	}
	uses := map[string]func() error{
		"the probe of ca.key":     func() error { return errOf(m.trySigner(t.Context(), m.c.CA.Key, nil)) },
		"the probe of backup.key": func() error { return m.tryBackupKey(t.Context()) },
		"a real use of ca.key":    func() error { return errOf(m.openSigner(t.Context(), m.c.CA.Key, nil)) },
	}
	for first, use := range uses {
		writePIN("wrong-pin")
		if err := use(); !hsm.Refused(err) {
			t.Fatalf("%s got %v, want a rejected PIN", first, err)
		}
		rejection := errors.Unwrap(m.withPIN(tok.URI("kek"), func() error { return nil })) // without the probe's mark
		for name, use := range uses {
			if err := use(); rejection == nil || !errors.Is(err, rejection) {
				t.Errorf("after %s, %s got %v, want the remembered rejection", first, name, err)
			}
		}
		other := tok
		other.Label = "other"
		if err := m.withPIN(other.URI("kek"), func() error { return nil }); err != nil {
			t.Errorf("another token with the same PIN file is not tried: %v", err)
		}
		writePIN(tok.PIN)
		for name, use := range uses {
			if err := use(); err != nil {
				t.Errorf("%s fails with the right PIN: %v", name, err)
			}
		}
	}
}

// A member whose keyring rests under a key of such an HSM rotates, drops the old data key, and starts again.
func testTokenThatMakesItsNonce(t *testing.T, dir string, tok hsmtest.Token) {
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

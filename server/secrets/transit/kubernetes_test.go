package transit

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"os"
	"strings"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/secrets/transit"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/secrets"
	"countersign.io/countersign/server/servertest"
)

func byProvider(clusterCAs ...[]byte) *request {
	req := encrypt()
	req.Kms = &secretv1.KMSProvider{ClusterCas: clusterCAs}
	return req
}

func (w *world) marked() bool {
	key, err := w.GetTransitKey(w.t.Context(), &adminv1.GetTransitKeyRequest{Name: "cards"})
	w.state.Must(err)
	return key.Kubernetes
}

func (w *world) setMinimum(n uint32, rewritten bool) error {
	return servertest.ErrOf(w.UpdateTransitKey(w.t.Context(),
		&adminv1.UpdateTransitKeyRequest{Name: "cards", MinVersion: n, KubernetesRewritten: rewritten}))
}

func (w *world) removeRewritten() error {
	return servertest.ErrOf(
		w.DeleteTransitKey(w.t.Context(), &adminv1.TransitKeyRequest{Name: "cards", KubernetesRewritten: true}))
}

func (w *world) guarded(what string, err error) {
	w.t.Helper()
	if !errors.Is(err, identity.ErrPrecondition) || !strings.Contains(err.Error(), "--kubernetes-rewritten") {
		w.t.Errorf("%s: got %v, want a refusal that names the flag", what, err)
	}
}

func TestAProviderMarksItsKeyOnce(t *testing.T) {
	w := newWorld(t)
	if res := w.use(encrypt(), nil); w.marked() || len(res.KeyFingerprint) != 0 {
		t.Error("an ordinary workload counts as a provider")
	}
	before := w.state.Revision()
	first := w.use(byProvider(), nil)
	w.barrier = func() error { return identity.ErrUnavailable } // from now on it needs no leader
	w.use(byProvider(), nil)
	if writes := w.state.Revision() - before; !w.marked() || writes != 1 {
		t.Errorf("marked: %v, after %d writes", w.marked(), writes)
	}
	w.state.Must(w.rotate())
	if next := w.use(byProvider(), nil); !w.marked() || bytes.Equal(next.KeyFingerprint, first.KeyFingerprint) {
		t.Error("a rotation loses the mark, or keeps the fingerprint")
	}
	req := byProvider()
	req.Operation, req.Input = "decrypt", first.Output
	if got := w.use(req, nil); !bytes.Equal(got.KeyFingerprint, first.KeyFingerprint) {
		t.Error("decrypt reports the fingerprint of another version")
	}
	req = byProvider()
	req.Kms.SeenVersion = 3 // so this member may be behind
	w.use(req, identity.ErrUnavailable)
	w.barrier = func() error { return nil } // it is not: a backup was restored
	w.use(req, nil)
}

func TestARefusedProviderMarksNothing(t *testing.T) {
	w := newWorld(t)
	before := w.state.Revision()
	w.recorded = func() error { return identity.ErrUnavailable }
	w.use(byProvider(), identity.ErrUnavailable)
	w.use(&request{Operation: "hmac", Key: "cards", Kms: &secretv1.KMSProvider{}}, identity.ErrInvalid)
	if w.state.Revision() != before {
		t.Error("a refused call wrote")
	}
	w.state.Must(w.allow("transit/cards", secret.Decrypt))
	w.use(byProvider(), identity.ErrDenied)
	w.state.Must(errors.Join(w.remove(), w.create("cards", "ed25519"), w.allow("transit/cards", secret.Encrypt)))
	w.use(byProvider(), identity.ErrInvalid)
	w.state.Must(w.remove())
}

func TestNoCiphertextOfAProviderIsUnderAnUnmarkedKey(t *testing.T) {
	w := newWorld(t)
	w.recorded = w.rotate // between the read of the key and the write of its mark
	if res := w.use(byProvider(), nil); res.KeyVersion != 2 || !w.marked() {
		t.Errorf("after a rotation: version %d, marked: %v", res.KeyVersion, w.marked())
	}
	w.recorded = func() error { return errors.Join(w.removeRewritten(), w.create("cards", "aes256-gcm")) }
	if w.use(byProvider(), nil); !w.marked() {
		t.Error("a key that was created again during the call has no mark")
	}
}

func TestLosingAVersionNeedsTheFlag(t *testing.T) {
	w := newWorld(t)
	first := w.use(byProvider(), nil)
	w.state.Must(w.rotate())
	w.guarded("raising the minimum", w.setMinimum(2, false))
	w.guarded("deleting", w.remove())
	w.state.Must(errors.Join(w.setMinimum(2, true), w.setMinimum(2, false), w.setMinimum(1, false)))

	full, err := w.load("cards")
	for err == nil && full.Newest() < transit.MaxVersions {
		full.Key, err = full.Rotate(w.cfg.Now())
	}
	w.state.Must(err)
	w.state.Must(errors.Join(w.store(t.Context(), "cards", full.Key, full.id), w.setMinimum(2, true)))
	w.guarded("dropping the oldest version", w.rotate())
	w.state.Must(servertest.ErrOf(
		w.RotateTransitKey(t.Context(), &adminv1.TransitKeyRequest{Name: "cards", KubernetesRewritten: true})))

	w.state.Must(errors.Join(w.removeRewritten(), w.create("cards", "aes256-gcm")))
	if w.marked() || bytes.Equal(w.use(byProvider(), nil).KeyFingerprint, first.KeyFingerprint) {
		t.Error("a new key has the old one's mark or fingerprint")
	}

	key, err := w.load("cards")
	w.state.Must(err)
	w.state.Must(servertest.ErrOf(w.cfg.Records.StoreInternal(t.Context(), "transit/cards", []byte("x"), key.id)))
	w.guarded("deleting a key that cannot be opened", w.remove())
	w.state.Must(w.removeRewritten())
}

func TestTheCallsForSecretsDoNotReachAKey(t *testing.T) {
	w := newWorld(t)
	admin := w.cfg.Records.(*secrets.Service)
	for _, err := range []error{
		servertest.ErrOf(admin.DestroySecret(t.Context(), &adminv1.DestroySecretRequest{Name: "transit/cards"})),
		servertest.ErrOf(admin.PutSecret(t.Context(), &secretv1.PutRequest{Name: "transit/cards", Value: []byte("x")})),
	} {
		if !errors.Is(err, identity.ErrInvalid) {
			t.Errorf("got %v", err)
		}
	}
}

// lateMark lets a provider come between a deletion's check and its write.
type lateMark struct {
	Records
	w *world
}

func (r lateMark) DeleteInternal(ctx context.Context, name, ifID string) error {
	r.w.use(byProvider(), nil)
	return r.Records.DeleteInternal(ctx, name, ifID)
}

func TestADeletionLosesTheRaceWithTheMark(t *testing.T) {
	w := newWorld(t)
	w.cfg.Records = lateMark{w.cfg.Records, w}
	w.guarded("deleting", w.remove())
}

func TestMembersDoNotUnlockTheirOwnCluster(t *testing.T) {
	w := newWorld(t)
	key := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	der, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{}, &x509.Certificate{}, key.Public(), key)
	w.state.Must(err)
	public, err := x509.MarshalPKIXPublicKey(key.Public())
	w.state.Must(err)
	own, other := sha256.Sum256(public), sha256.Sum256(nil)

	w.state.Must(os.WriteFile(w.podCA, []byte("damaged"), 0o600))
	w.use(byProvider(other[:]), identity.ErrUnavailable)
	w.state.Must(os.WriteFile(w.podCA, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}), 0o600))
	w.use(byProvider(), identity.ErrPrecondition)
	w.use(byProvider(other[:], own[:]), identity.ErrPrecondition)
	if w.use(encrypt(), nil); w.marked() {
		t.Error("a refused provider marked the key")
	}
	w.use(byProvider(other[:]), nil)
	w.use(byProvider(own[:]), identity.ErrPrecondition) // also with a marked key
}

func TestCheckAsksForABackupOfAMarkedKey(t *testing.T) {
	w := newWorld(t)
	want := func(backup uint64, findings int) {
		t.Helper()
		x := &checks.Report{Infos: map[string]peers.MemberInfo{"a": {BackupRevision: backup}, "b": {}}}
		if w.ExamineBackups(t.Context(), x); len(x.Findings) != findings {
			t.Errorf("with a backup at revision %d: got %v, want %d findings", backup, x.Findings, findings)
		}
	}
	want(0, 0)
	unmarked := w.state.Revision()
	want(unmarked, 0)
	w.state.Must(w.rotate())
	want(unmarked, 1) // any key gets a notice
	w.use(byProvider(), nil)
	want(0, 1)
	saved := w.state.Revision()
	want(saved, 0)
	w.state.Must(w.rotate())
	want(saved, 1)
	want(w.state.Revision(), 0)
}

func TestLostVersionsAreKnownByTheirFingerprints(t *testing.T) {
	key, err := transit.New("example.org", "kube", transit.AES256GCM, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	own, err := key.Fingerprint(1)
	if err != nil {
		t.Fatal(err)
	}
	for v, want := range map[*secretv1.UsedKeyVersion]bool{
		{Version: 1, Fingerprint: own}: false, {Version: 0}: false, {Version: 1}: true, {Version: 2}: true,
	} {
		used := []*secretv1.UsedKeyVersion{v}
		if got := firstLost(key, used) != nil; got != want || firstLost(nil, used) == nil {
			t.Errorf("%v: lost = %t, want %t, and true without the key", v, got, want)
		}
	}
}

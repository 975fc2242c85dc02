package transit

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/secrets"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/seal"
	"countersign.io/countersign/store/storetest"
)

const pay = "spiffe://example.org/pay"

type request = secretv1.TransitRequest

// world is a service on the real policies and store. It has the key "cards", with which pay may encrypt and decrypt.
type world struct {
	*Service
	state *storetest.State
	t     *testing.T
	*servertest.Audit
	recorded func() error // runs once, while the next audit record is written
	barrier  func() error
}

func (w *world) Record(ctx context.Context, events ...audit.Event) error {
	if f := w.recorded; f != nil {
		w.recorded = nil
		if err := f(); err != nil {
			return err
		}
	}
	return w.Audit.Record(ctx, events...)
}

func newWorld(t *testing.T) *world {
	m := servertest.NewMember(t)
	state := storetest.New(t, m.TD, store.Level)
	w := &world{t: t, state: state, Audit: m.Audit, barrier: func() error { return nil }}
	ring, err := seal.NewKeyring()
	state.Must(err)
	gate := secrets.New(secrets.Config{
		Self: m.Self, State: state, RPC: m.RPC, Audit: w, Ready: m.Ready,
		Envelope: secret.Envelope{TrustDomain: m.TD, Wrap: ring.Seal, Unwrap: ring.Open},
	})
	w.Service = New(Config{
		TrustDomain: m.TD, Now: time.Now, State: state, Gate: gate, Records: gate,
		ReadBarrier: func(context.Context) error { return w.barrier() },
	})
	w.podCA = filepath.Join(t.TempDir(), "ca.crt")
	state.Must(w.create("cards", "aes256-gcm"))
	state.Must(w.allow("transit/cards", secret.Encrypt, secret.Decrypt))
	return w
}

func (w *world) create(name, typ string) error {
	return servertest.ErrOf(w.CreateTransitKey(w.t.Context(), &adminv1.CreateTransitKeyRequest{Name: name, Type: typ}))
}

func (w *world) rotate() error {
	return servertest.ErrOf(w.RotateTransitKey(w.t.Context(), &adminv1.TransitKeyRequest{Name: "cards"}))
}

func (w *world) remove() error {
	return servertest.ErrOf(w.DeleteTransitKey(w.t.Context(), &adminv1.TransitKeyRequest{Name: "cards"}))
}

func (w *world) allow(prefix string, can ...secret.Capability) error {
	p := secret.Policy{Prefix: prefix, ID: pay, Can: can}
	return servertest.ErrOf(w.state.SetSecretPolicy(w.t.Context(), p, true))
}

func (w *world) use(req *request, want error) *secretv1.TransitResponse {
	w.t.Helper()
	res, err := w.Use(w.t.Context(), secrets.Principal{IDs: []string{pay}}, req)
	if !errors.Is(err, want) || err != nil && len(res.GetOutput()) > 0 || strings.Contains(fmt.Sprint(err), "s3cret") {
		w.t.Fatalf("%s %s: %v, want %v", req.Operation, req.Key, err, want)
	}
	return res
}

func encrypt() *request {
	return &request{Operation: "encrypt", Key: "cards", Input: []byte("s3cret"), Context: []byte("s3cret")}
}

func (w *world) decryption() *request {
	return &request{Operation: "decrypt", Key: "cards", Input: w.use(encrypt(), nil).Output, Context: []byte("s3cret")}
}

func TestUseIsOnRecordWithoutItsData(t *testing.T) {
	w := newWorld(t)
	req := w.decryption()
	if res := w.use(req, nil); string(res.Output) != "s3cret" || res.KeyVersion != 1 {
		t.Errorf("got %v", res)
	}
	records := w.Audit.Find(audit.UseTransit, audit.OK)
	if len(records) != 2 || records[1].Details.Get("operation") != "decrypt" ||
		records[1].Details.Get("version") != "1" {
		t.Errorf("got %+v", records)
	}
	if text := w.Audit.Text(); strings.Contains(text, "s3cret") || strings.Contains(text, "cs:enc") {
		t.Errorf("the log holds data: %s", text)
	}
}

func TestEachOperationNeedsItsCapability(t *testing.T) {
	w := newWorld(t)
	for _, operation := range []string{"sign", "verify", "hmac"} {
		w.use(&request{Operation: operation, Key: "cards"}, identity.ErrDenied)
	}
	w.use(&request{Operation: "encrypt", Key: "none"}, identity.ErrDenied) // which does not say that it is missing
	if err := errors.Join(w.create("k", "ed25519"),
		w.allow("transit/", secret.Read, secret.Sign, secret.Verify, secret.HMAC)); err != nil {
		t.Fatal(err)
	}
	for _, operation := range []string{"sign", "hmac"} {
		proof := string(w.use(&request{Operation: operation, Key: "k", Input: []byte("a")}, nil).Output)
		if !w.use(&request{Operation: "verify", Key: "k", Input: []byte("a"), Proof: proof}, nil).Valid ||
			w.use(&request{Operation: "verify", Key: "k", Input: []byte("b"), Proof: proof}, nil).Valid {
			t.Errorf("%s: wrong verdict", operation)
		}
	}
	w.use(&request{Operation: "sign", Key: "none"}, identity.ErrNotFound)
	for _, req := range []*request{
		{Operation: "read", Key: "k"}, {Operation: "s3cret", Key: "k"}, {Operation: "sign", Key: "../k"},
		{Operation: "sign"}, {Operation: "sign", Key: "k", Context: []byte("a")}, {Operation: "random"},
	} {
		w.use(req, identity.ErrInvalid)
	}
	if n := len(w.use(&request{Operation: "random", Length: 32}, nil).Output); n != 32 {
		t.Errorf("got %d random bytes", n)
	}
}

func TestChangesWhileTheRecordIsWritten(t *testing.T) {
	for want, change := range map[error]func(*world) error{
		identity.ErrUnavailable: func(*world) error { return identity.ErrUnavailable }, // a full disk
		identity.ErrDenied:      func(w *world) error { return w.allow("transit/cards", secret.Encrypt) },
		identity.ErrNotFound:    (*world).remove,
		identity.ErrInvalid: func(w *world) error {
			return errors.Join(w.remove(), w.create("cards", "aes256-gcm"))
		},
		identity.ErrPrecondition: func(w *world) error {
			return errors.Join(w.rotate(), servertest.ErrOf(
				w.UpdateTransitKey(t.Context(), &adminv1.UpdateTransitKeyRequest{Name: "cards", MinVersion: 2})))
		},
	} {
		w := newWorld(t)
		req := w.decryption()
		w.recorded = func() error { return change(w) }
		w.use(req, want)
	}
	w := newWorld(t)
	w.recorded = w.rotate
	res, records := w.use(encrypt(), nil), w.Audit.Find(audit.UseTransit, audit.OK)
	if res.KeyVersion != 2 || records[len(records)-1].Details.Get("version") != "2" {
		t.Errorf("version %d, records %+v", res.KeyVersion, records)
	}
}

func TestALaggingMemberAsksTheLeader(t *testing.T) {
	w := newWorld(t)
	req := w.decryption()
	w.barrier = func() error { return identity.ErrUnavailable }
	w.use(req, nil) // what it knows needs no leader
	req.Input = []byte(strings.Replace(string(req.Input), ":v1:", ":v2:", 1))
	w.use(req, identity.ErrUnavailable)
	if err := w.remove(); err != nil {
		t.Fatal(err)
	}
	w.barrier = func() error { return w.create("cards", "aes256-gcm") }
	w.use(encrypt(), nil)
}

func TestTwoRotationsKeepBothVersions(t *testing.T) {
	w := newWorld(t)
	var between *request
	w.cfg.Now = func() time.Time { // a rotation asks for the time between its read and its write
		w.cfg.Now = time.Now
		if err := w.rotate(); err != nil {
			t.Error(err)
		}
		between = w.decryption()
		return time.Now()
	}
	if err := w.rotate(); err != nil || w.use(encrypt(), nil).KeyVersion != 3 {
		t.Fatal(err)
	}
	if err := w.create("cards", "ed25519"); !errors.Is(err, identity.ErrExists) {
		t.Errorf("creating it again: %v", err)
	}
	w.use(between, nil)
	if w.Apply([]identity.Change{{Secret: "transit/cards"}}); w.opened.Len() != 0 {
		t.Error("a changed key stays in memory")
	}
}

func TestListShowsADamagedKeyBesideTheOthers(t *testing.T) {
	w := newWorld(t)
	w.state.Must(servertest.ErrOf(w.cfg.Records.StoreInternal(t.Context(), "transit/bad", []byte("s3cret"), "")))
	res, err := w.ListTransitKeys(t.Context(), &adminv1.ListTransitKeysRequest{})
	keys := res.GetKeys()
	if err != nil || len(keys) != 2 || keys[0].Name != "bad" || keys[0].Damage == "" || keys[1].Damage != "" ||
		keys[1].Version != 1 || strings.Contains(res.String(), "s3cret") {
		t.Errorf("got %v, %v", res, err)
	}
}

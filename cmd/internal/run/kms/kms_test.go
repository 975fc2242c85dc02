package kms

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	kmsv2 "k8s.io/kms/apis/v2"

	"countersign.io/countersign/api"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/peercred"
	"countersign.io/countersign/secrets/transit"
)

// members stands for an agent and its members, with a real key.
type members struct {
	secretv1.SecretsClient
	mu     sync.Mutex
	key    *transit.Key
	faults map[string]error // by operation
	hang   bool
	seen   uint32 // by the last encryption
}

func (m *members) set(f func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	f()
}

func (m *members) Transit(ctx context.Context, req *secretv1.TransitRequest,
	_ ...grpc.CallOption) (*secretv1.TransitResponse, error) {
	m.mu.Lock()
	if m.hang {
		m.mu.Unlock()
		<-ctx.Done()
		return nil, status.FromContextError(ctx.Err()).Err()
	}
	defer m.mu.Unlock()
	res, err := &secretv1.TransitResponse{KeyVersion: m.key.Newest()}, m.faults[req.Operation]
	if req.Key != "kube" {
		err = identity.ErrDenied
	}
	if err == nil && req.Operation == "encrypt" {
		var text string
		text, err = m.key.Encrypt(req.Input, req.Context)
		res.Output, m.seen = []byte(text), req.Kms.SeenVersion
	} else if err == nil {
		res.Output, res.KeyVersion, err = m.key.Decrypt(string(req.Input), req.Context)
	}
	if err == nil {
		res.KeyFingerprint, err = m.key.Fingerprint(res.KeyVersion)
	}
	return res, api.ToStatus(err)
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func newKey() *transit.Key {
	return must(transit.New("example.org", "kube", transit.AES256GCM, time.Now()))
}

func newProvider(t *testing.T) (*provider, *members) {
	m := &members{key: newKey(), faults: map[string]error{}}
	return &provider{agent: m, key: "kube", log: slog.New(slog.DiscardHandler), life: t.Context()}, m
}

// statusOf calls with the API server's default timeout.
func statusOf(t *testing.T, p *provider) (string, error) {
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
	defer cancel()
	res, err := p.Status(ctx, &kmsv2.StatusRequest{})
	if err == nil && (res.Version != "v2" || res.Healthz != "ok") {
		t.Errorf("got %v", res)
	}
	return res.GetKeyId(), err
}

func sealSeed(t *testing.T, p *provider) *kmsv2.DecryptRequest {
	res := must(p.Encrypt(t.Context(), &kmsv2.EncryptRequest{Plaintext: []byte("s3cret")}))
	return &kmsv2.DecryptRequest{Ciphertext: res.Ciphertext, KeyId: res.KeyId}
}

func wantError(t *testing.T, err error, code codes.Code, text string) {
	t.Helper()
	if status.Code(err) != code || !strings.Contains(err.Error(), text) || strings.Contains(err.Error(), "s3cret") {
		t.Errorf("got %v, want %v with %q", err, code, text)
	}
}

func TestKeyIDNamesTheKeyMaterial(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, m := newProvider(t)
		backup, ids := m.key, map[string]string{}
		for _, step := range []struct {
			what, sameAs string
			key          func() *transit.Key
		}{
			{"the first", "", func() *transit.Key { return m.key }},
			{"a rotation", "", func() *transit.Key { return must(m.key.Rotate(time.Now())) }},
			{"a restore", "the first", func() *transit.Key { return backup }},
			{"a rotation after it", "", func() *transit.Key { return must(m.key.Rotate(time.Now())) }},
			{"a new key of the name", "", newKey},
		} {
			m.key = step.key()
			id, sealed := must(statusOf(t, p)), sealSeed(t, p)
			if ids[id] != step.sameAs || sealed.KeyId != id || m.seen != m.key.Newest() {
				t.Errorf("%s: key ID %s, as of %q; Encrypt says %s, having seen version %d", step.what, id, ids[id],
					sealed.KeyId, m.seen)
			}
			if got := must(p.Decrypt(t.Context(), sealed)); string(got.Plaintext) != "s3cret" {
				t.Errorf("%s: got %q", step.what, got.Plaintext)
			}
			ids[id] = step.what
		}
	})
}

func TestStatusOutlastsAnOutageButNoRefusal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, m := newProvider(t)
		m.faults["encrypt"] = identity.ErrUnavailable
		_, err := statusOf(t, p)
		wantError(t, err, codes.Unavailable, "transit key kube") // a cold start
		clear(m.faults)
		id := must(statusOf(t, p))
		sealed := sealSeed(t, p)

		for _, fault := range []error{identity.ErrUnavailable, identity.ErrExhausted, identity.ErrUnauthenticated} {
			m.faults["encrypt"], m.faults["decrypt"] = fault, fault
			if got, err := statusOf(t, p); got != id {
				t.Errorf("%v: got %q, %v", fault, got, err)
			}
			_, err = p.Decrypt(t.Context(), sealed)
			wantError(t, err, api.Code(fault), "decrypting")
			clear(m.faults)
			must(p.Decrypt(t.Context(), sealed))
		}
		clear(m.faults)
		m.hang = true
		for range 100 {
			if got, err := statusOf(t, p); got != id {
				t.Fatalf("while members hang: got %q, %v", got, err)
			}
		}
		m.set(func() { m.hang = false })
		<-p.startProbe()

		for _, operation := range []string{"encrypt", "decrypt"} {
			must(statusOf(t, p))
			m.faults[operation] = fmt.Errorf("%w: no policy", identity.ErrDenied)
			_, err = statusOf(t, p)
			wantError(t, err, codes.PermissionDenied, "no policy")
			m.faults[operation] = identity.ErrUnavailable // an outage does not undo the refusal
			_, err = statusOf(t, p)
			wantError(t, err, codes.Unavailable, "transit key kube")
			clear(m.faults)
		}
	})
}

func TestDecryptSaysWhatIsWrong(t *testing.T) {
	p, m := newProvider(t)
	first := sealSeed(t, p)
	m.key = must(m.key.Rotate(time.Now()))
	second := sealSeed(t, p)
	ordinary := must(m.key.Encrypt([]byte("s3cret"), nil))
	refused := func(ciphertext []byte, id string, code codes.Code, text string) {
		t.Helper()
		_, err := p.Decrypt(t.Context(), &kmsv2.DecryptRequest{Ciphertext: ciphertext, KeyId: id})
		wantError(t, err, code, text)
	}
	refused([]byte("vault:v1:AAAA"), "1", codes.InvalidArgument, "another kind of KMS provider")
	refused(first.Ciphertext, "countersign:other:v1:00", codes.PermissionDenied, `transit key, "other". Correct --key`)
	refused([]byte(ordinary), second.KeyId, codes.InvalidArgument, "another key or context")
	refused(first.Ciphertext, second.KeyId, codes.InvalidArgument, "but the API server stored it with")
	m.key = newKey()
	refused(first.Ciphertext, first.KeyId, codes.InvalidArgument, "restore a backup")
	refused(second.Ciphertext, second.KeyId, codes.NotFound, "restore a backup")
}

func TestDecryptsWithAnEarlierKey(t *testing.T) {
	p, _ := newProvider(t)
	sealed := sealSeed(t, p)
	p.key = "next"
	if _, err := p.Decrypt(t.Context(), sealed); err != nil {
		t.Error(err)
	}
}

func TestProbesUntilTheAgentIsThere(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, m := newProvider(t)
		m.faults["encrypt"] = identity.ErrUnavailable
		time.AfterFunc(time.Minute, func() { m.set(func() { clear(m.faults) }) })
		if p.probeUntilAnswered(); p.lastKeyID() == "" {
			t.Error("the key was not tried again")
		}
	})
}

// What etcd holds must stay readable, so these never change.
func TestStoredForm(t *testing.T) {
	p, m := newProvider(t)
	const material = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA="
	m.key = must(transit.Parse("example.org", "kube", []byte(`{"type":"aes256-gcm","min_version":1,"first_version":1,`+
		`"versions":[{"created":1,"key":"`+material+`","hmac":"`+material+`"}],"kubernetes":true}`)))
	got, err := p.Decrypt(t.Context(), &kmsv2.DecryptRequest{
		KeyId:      "countersign:kube:v1:45232245e5c1102516827ff5f9df0c41",
		Ciphertext: []byte(must(m.key.Encrypt([]byte("s3cret"), []byte("kubernetes kms v2")))),
	})
	if err != nil || string(got.Plaintext) != "s3cret" || !m.key.Kubernetes() {
		t.Errorf("got %v, %v", got, err)
	}
}

func TestRunListensWithoutAnAgent(t *testing.T) {
	dir := must(os.MkdirTemp("", "kms")) // a socket's path must be short
	defer os.RemoveAll(dir)
	c := Config{
		Key: "kube", Socket: filepath.Join(dir, "kms.sock"), Agent: "unix://" + filepath.Join(dir, "absent"),
		Log: slog.New(slog.DiscardHandler),
	}
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	done := make(chan error, 1)
	go func() { done <- Run(ctx, c) }()
	conn := must(grpc.NewClient("unix://"+c.Socket, grpc.WithTransportCredentials(insecure.NewCredentials())))
	defer conn.Close()
	limited, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	_, err := kmsv2.NewKeyManagementServiceClient(conn).Status(limited, &kmsv2.StatusRequest{}, grpc.WaitForReady(true))
	wantError(t, err, codes.Unavailable, "transit key kube")
	if mode := must(os.Stat(c.Socket)).Mode().Perm(); mode != 0o600 {
		t.Errorf("the socket has mode %v", mode)
	}
	if err := os.RemoveAll(dir); err != nil {
		t.Fatal(err)
	}
	later := must(grpc.NewClient("unix://"+c.Socket, grpc.WithTransportCredentials(insecure.NewCredentials())))
	defer later.Close()
	for _, conn := range []*grpc.ClientConn{later, conn} { // the socket comes back, and the open connection stays
		_, err := kmsv2.NewKeyManagementServiceClient(conn).Status(limited, &kmsv2.StatusRequest{},
			grpc.WaitForReady(conn == later))
		wantError(t, err, codes.Unavailable, "transit key kube")
	}
	if err := Run(ctx, c); !errors.Is(err, identity.ErrExists) || !strings.Contains(err.Error(), "KMS socket") {
		t.Errorf("a second provider: %v", err)
	}
	stop()
	if err := <-done; err != nil {
		t.Error(err)
	}
	if _, err := os.Stat(c.Socket); !os.IsNotExist(err) {
		t.Errorf("the socket stays: %v", err)
	}
}

// callers is a listener at which these users connect.
type callers struct {
	net.Listener
	uids []uint32
}

func (l *callers) Accept() (net.Conn, error) {
	if len(l.uids) == 0 {
		return nil, net.ErrClosed
	}
	c, _ := net.Pipe()
	uid := l.uids[0]
	l.uids = l.uids[1:]
	return peercred.Simulated{Conn: c, Peer: unix.Ucred{Uid: uid}}, nil
}

func TestOnlyRootAndTheOwnerConnect(t *testing.T) {
	l := ownerOnly{&callers{uids: []uint32{7, 1000, 8, 0, 9}}, 1000}
	var got []uint32
	for c, err := l.Accept(); err == nil; c, err = l.Accept() {
		got = append(got, must(peercred.Of(c)).Uid)
	}
	if fmt.Sprint(got) != "[1000 0]" {
		t.Errorf("accepted the users %v", got)
	}
}

func TestReadClusterCAs(t *testing.T) {
	file := filepath.Join(t.TempDir(), "ca.crt")
	if got, err := ReadClusterCAs(file, true); got != nil || err != nil {
		t.Errorf("a missing default: %v, %v", got, err)
	}
	if _, err := ReadClusterCAs(file, false); !errors.Is(err, identity.ErrInvalid) {
		t.Errorf("a missing file: %v", err)
	}
	key := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	for _, isCA := range []bool{true, false} {
		template := &x509.Certificate{IsCA: isCA, BasicConstraintsValid: true}
		der := must(x509.CreateCertificate(rand.Reader, template, template, key.Public(), key))
		text := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
		if err := os.WriteFile(file, text, 0o600); err != nil {
			t.Fatal(err)
		}
		if got, err := ReadClusterCAs(file, true); (len(got) == 1) != isCA || (err == nil) != isCA {
			t.Errorf("with IsCA %v: got %x, %v", isCA, got, err)
		}
	}
}

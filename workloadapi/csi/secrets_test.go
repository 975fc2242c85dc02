package csi

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	nodev1 "countersign.io/countersign/api/node/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/workloadapi"
	"countersign.io/countersign/workloadapi/secrets"
)

// broker is the agent and its member, as far as secrets go. It refuses the names that it does not have.
type broker struct {
	source workloadapi.Source
	mu     sync.Mutex
	values map[string]string // nil: it is away
	asked  int
	lease  string   // a login that still counts
	ids    []string // of all workloads that it has identified

	receipts bool   // the values come with receipts
	ended    string // the value whose version has been destroyed
}

func (*broker) CountReread(*identity.X509SVID, string, uint64, bool) {}

func (b *broker) Identify(ctx context.Context, attest attestor.Func) (string, *identity.Update, error) {
	w, err := attest(ctx)
	if err != nil {
		return "", nil, err
	}
	u, err := b.source.Current(ctx, attest)
	if err != nil {
		return "", nil, err
	}

	b.mu.Lock()
	defer b.mu.Unlock()
	for _, svid := range u.SVIDs {
		b.ids = append(b.ids, svid.ID.String())
	}
	return w.Key, u, nil
}

func (b *broker) Ask(ctx context.Context, _ attestor.Func, _ uint64, _ bool, _ time.Duration,
	ask func(context.Context, grpc.ClientConnInterface, *workloadv1.Evidence) (uint64, error)) error {
	_, err := ask(ctx, b, nil)
	return err
}

func (*broker) AskWithProofs(context.Context, []identity.X509SVID, uint64,
	func(context.Context, grpc.ClientConnInterface, []*nodev1.Proof) (uint64, error)) error {
	return identity.ErrUnavailable
}

func (*broker) WithMembers(context.Context, func(error), func(context.Context, grpc.ClientConnInterface)) {
}

func (*broker) NewStream(context.Context, *grpc.StreamDesc, string, ...grpc.CallOption) (grpc.ClientStream, error) {
	return nil, status.Error(codes.Unimplemented, "no streams")
}

func (b *broker) Invoke(_ context.Context, _ string, in, out any, _ ...grpc.CallOption) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.asked++
	name, resp := in.(*secretv1.ReadSecretRequest).Get.Name, out.(*secretv1.ReadSecretResponse)
	resp.Readers = slices.Clone(b.ids)
	if b.values == nil {
		return identity.ErrUnavailable
	} else if have := in.(*secretv1.ReadSecretRequest).Have; have != "" && have == b.lease {
		resp.Secret, resp.Unchanged = &secretv1.Secret{Name: name, Id: have}, true
	} else if v, ok := b.values[name]; ok {
		resp.Secret = &secretv1.Secret{Name: name, Id: v, Value: []byte(v)}
		if b.receipts {
			resp.Secret.Receipt = "v1 " + v + " 7 9 0"
		}
		for _, held := range in.(*secretv1.ReadSecretRequest).Copies {
			state := secretv1.CopyState_COPY_STATE_VALID
			if strings.Fields(held.Receipt)[1] == b.ended {
				state = secretv1.CopyState_COPY_STATE_ENDED
			}
			resp.Copies = append(resp.Copies, state)
		}
	} else {
		resp.Refused = &workloadv1.Error{Code: uint32(codes.PermissionDenied), Message: "no policy allows it"}
	}
	return nil
}

func (b *broker) set(values map[string]string) (asked int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	asked, b.values, b.asked = b.asked, values, 0
	return asked
}

func TestSecretsVolume(t *testing.T) {
	w, b := newWorld(t), &broker{}
	start := func() *node {
		return w.start(func(d *Driver) {
			b.source, d.cfg.Secrets = d.cfg.Source, secrets.New(b, slog.New(slog.DiscardHandler))
		})
	}
	req := w.request(1)
	req.VolumeContext[secretsAttribute] = "shop/a=key.pem, database/shop#password"
	n := start()
	file := func(name string) string { return filepath.Join(n.folder(req), secretsDir, name) }
	has := func(name, want string) bool { got, _ := os.ReadFile(file(name)); return string(got) == want }

	b.set(map[string]string{"shop/a": "first"})
	wantCode(t, n.publish(req), codes.PermissionDenied, "database/shop", "no policy allows it")
	w.wantNothing()

	b.set(map[string]string{"shop/a": "first", "database/shop": `{"password":"pw"}`})
	if err := n.publish(req); err != nil || !has("key.pem", "first") || !has("password", "pw") {
		t.Fatalf("the files are not there after the mount: %v", err)
	}

	if err := n.stop(); err != nil {
		t.Fatal(err)
	}
	b.set(nil)
	n = start()
	eventually(t, "the new agent asks", func() bool { return n.d.Volumes() == 1 && b.set(nil) > 0 })
	if !has("key.pem", "first") || !has("password", "pw") {
		t.Fatal("a restart without a member took the files away")
	}

	withdrawn := must(os.Open(file("password")))
	defer withdrawn.Close()
	b.set(map[string]string{"shop/a": "second"})
	if err := n.publish(req); err != nil {
		t.Fatal(err)
	}
	eventually(t, "one file is replaced, and one removed", func() bool {
		_, err := os.Lstat(file("password"))
		return has("key.pem", "second") && errors.Is(err, os.ErrNotExist)
	})
	last := must(os.Open(file("key.pem")))
	defer last.Close()
	if err := n.unpublish(req); err != nil {
		t.Fatal(err)
	}
	for _, f := range []*os.File{withdrawn, last} {
		if got := make([]byte, 2); must(f.Read(got)) != 2 || string(got) != "\x00\x00" {
			t.Errorf("%s was not wiped", f.Name())
		}
	}
	w.wantNothing()
}

func TestOutdatedFileGoesWhenItsVersionIsDestroyed(t *testing.T) {
	w, b := newWorld(t), &broker{receipts: true}
	start := func() *node {
		return w.start(func(d *Driver) {
			b.source, d.cfg.Secrets = d.cfg.Source, secrets.New(b, slog.New(slog.DiscardHandler))
		})
	}
	n := start()
	req := w.request(1)
	req.VolumeContext[secretsAttribute] = "shop/a, shop/b"
	dir := filepath.Join(n.folder(req), secretsDir)
	has := func(name, want string) bool { got, _ := os.ReadFile(dir + "/" + name); return string(got) == want }
	b.set(map[string]string{"shop/a": "A1", "shop/b": "B1"})
	if err := n.publish(req); err != nil {
		t.Fatal(err)
	}

	if err := errors.Join(n.stop(), os.MkdirAll(dir+"/..data.next/in-the-way", 0o700)); err != nil {
		t.Fatal(err)
	}
	b.mu.Lock()
	b.values, b.ended = map[string]string{"shop/a": "A2", "shop/b": "B2"}, "A1"
	b.mu.Unlock()
	start()
	eventually(t, "the destroyed version is gone", func() bool { return has("a", "") })
	if !has("b", "B1") {
		t.Error("a version that was only replaced is gone too")
	}

	if err := os.Rename(dir+"/..data.next", dir+"/aside"); err != nil { // in one step, because the driver is retrying
		t.Fatal(err)
	}
	eventually(t, "the new versions are there", func() bool { return has("a", "A2") && has("b", "B2") })
}

func TestSecretsVolumeWaits(t *testing.T) {
	w, b := newWorld(t), &broker{}
	n := w.start(func(d *Driver) {
		b.source, d.cfg.Secrets = d.cfg.Source, secrets.New(b, slog.New(slog.DiscardHandler))
		d.waitLimit = 50 * time.Millisecond
	})
	req := w.request(1)
	req.VolumeContext[secretsAttribute] = "shop/a"
	wantCode(t, n.publish(req), codes.Unavailable)
	req.VolumeContext[waitAttribute] = "false"
	if err := n.publish(req); err != nil {
		t.Fatal(err)
	}
}

func FuzzSecretsAttribute(f *testing.F) {
	for _, bad := range []string{
		"", "a,", "../a", "a=../b", "a=/b", "a=..data", "a=.ends.json", "a=", "a=b.next", "x/a,y/a", "a#", "a#b:c",
		"a#..", "a=b\x00", "a=" + strings.Repeat("b", 129), strings.Repeat("a,", 65),
	} {
		if _, err := parseSecrets(bad); !errors.Is(err, identity.ErrInvalid) {
			f.Errorf("%q: %v", bad, err)
		}
		f.Add(bad)
	}
	f.Add("shop/db-password,shop/api-key=key.txt,database/shop#url")
	f.Fuzz(func(t *testing.T, value string) {
		list, err := parseSecrets(value)
		seen := map[string]bool{}
		for _, s := range list {
			if err == nil && (seen[s.File] || filepath.Base(s.File) != s.File || s.File[0] == '.') {
				t.Errorf("%q gives the file %q", value, s.File)
			}
			seen[s.File] = true
		}
	})
}

func TestSecretsRecordFile(t *testing.T) {
	data := must(os.ReadFile("testdata/record-secrets.json"))
	w, err := parseRecord(data)
	if err != nil || len(w.Secrets) != 1 {
		t.Fatalf("%+v, %v", w, err)
	}
	if again := must(json.Marshal(record{w.version(), *w})); !bytes.Equal(again, data) {
		t.Errorf("it is written as %s", again)
	}
	for old, bad := range map[string]string{`"version":3`: `"version":1`, `"file":"`: `"file":"../`} {
		if _, err := parseRecord(bytes.Replace(data, []byte(old), []byte(bad), 1)); err == nil {
			t.Errorf("a record with %s was read", bad)
		}
	}
}

func TestVolumeKeepsItsLoginOverARestart(t *testing.T) {
	const first = `{"password":"first"}`
	w, b := newWorld(t), &broker{lease: first, values: map[string]string{"database/shop": first, "shop/a": "one"}}
	start := func() *node {
		return w.start(func(d *Driver) {
			b.source, d.cfg.Secrets = d.cfg.Source, secrets.New(b, slog.New(slog.DiscardHandler))
		})
	}
	req := w.request(1)
	req.VolumeContext[secretsAttribute] = "database/shop#password, shop/a"
	n := start()
	if err := errors.Join(n.publish(req), n.stop()); err != nil {
		t.Fatal(err)
	}
	b.set(map[string]string{"database/shop": `{"password":"second"}`, "shop/a": "two"})
	n = start()
	read := func(name string) string {
		got, _ := os.ReadFile(filepath.Join(n.folder(req), secretsDir, name))
		return string(got)
	}
	eventually(t, "the new agent has asked for both", func() bool {
		b.mu.Lock()
		defer b.mu.Unlock()
		return b.asked >= 2 && read("a") == "two"
	})
	if got := read("password"); got != "first" {
		t.Errorf("the password is %q, want the first", got)
	}
}

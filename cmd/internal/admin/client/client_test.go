package client

import (
	"errors"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/admin/client/clienttest"
)

// COUNTERSIGN_MEMBER applies only if no socket is named.
func TestMembersFromEnvironment(t *testing.T) {
	t.Setenv("COUNTERSIGN_MEMBER", "a:1,b:2")
	a := Target{}
	if got := a.Remote(); len(got) != 2 || got[1] != "b:2" {
		t.Errorf("by the environment: %v", got)
	}
	a.Socket = "/run/x"
	if got := a.Remote(); got != nil {
		t.Errorf("with a socket: %v", got)
	}
}

// A damaged block that Go would skip does not lock the operator out. If a root is missing, the error names the line.
func TestRemoteFilesWithDamage(t *testing.T) {
	d := clienttest.NewDomain(t, "example.org")
	dir := d.Write(t, d.SVID(t, "/ops/alice"), d.Root)
	in := func(name string) string { return filepath.Join(dir, name) }
	for _, whole := range []bool{true, false} {
		s, err := fromFiles(in("svid.pem"), in("key.pem"), in("bundle.pem"))
		if err != nil || len(s.Bundle.X509Authorities()) != 1 || (s.Damage == nil) != whole {
			t.Fatalf("whole: %t: %+v, %v", whole, s, err)
		}
		raw, err := os.ReadFile(in("bundle.pem"))
		if err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(in("bundle.pem"), append(raw[1:len(raw):len(raw)], raw...), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.WriteFile(in("bundle.pem"), []byte("----BEGIN CERTIFICATE-----\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := fromFiles(in("svid.pem"), in("key.pem"), in("bundle.pem")); err == nil ||
		!strings.Contains(err.Error(), "line 1:") {
		t.Errorf("without a root: %v", err)
	}
}

func TestKeyBehindALink(t *testing.T) {
	d := clienttest.NewDomain(t, "example.org")
	for _, inside := range []bool{true, false} {
		dir, store := d.Write(t, d.SVID(t, "/ops/alice"), d.Root), t.TempDir()
		if inside {
			store = filepath.Join(dir, "..1")
		}
		key := filepath.Join(dir, "key.pem")
		err := errors.Join(os.MkdirAll(store, 0o700), os.Rename(key, filepath.Join(store, "key.pem")),
			os.Symlink(store, filepath.Join(dir, "..data")), os.Symlink("..data/key.pem", key))
		if err != nil {
			t.Fatal(err)
		}
		if _, err := (Target{Members: []string{"a:1"}, SVID: dir}).source(t.Context()); (err == nil) != inside {
			t.Errorf("the link stays inside the folder: %t, got %v", inside, err)
		}
	}
}

// A long list exceeds gRPC's default limit of 4 MiB.
func TestLargeAnswerOnTheSocket(t *testing.T) {
	m := clienttest.StartMember(t, clienttest.NewDomain(t, "example.org"), strings.Repeat("x", 5<<20), "127.0.0.1:0")
	t.Chdir(t.TempDir()) // a socket's path is short
	socket, err := net.Listen("unix", "admin.sock")
	if err != nil {
		t.Fatal(err)
	}
	go m.Server.Serve(socket)
	l, err := Target{Socket: "admin.sock"}.Dial(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	if _, err := adminv1.NewAdminClient(l.Conn).Status(t.Context(), &adminv1.Empty{}); err != nil {
		t.Error(err)
	}
}

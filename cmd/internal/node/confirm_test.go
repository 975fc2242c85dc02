package node

import (
	"context"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/cmd/internal/cli"
)

// shopSecrets accepts writes below shop/ only. The previous version of shop/expiring has a lifetime of two hours.
type shopSecrets struct {
	secretv1.UnimplementedSecretsServer
}

func (shopSecrets) Put(_ context.Context, req *secretv1.PutRequest) (*secretv1.PutResponse, error) {
	if !strings.HasPrefix(req.Name, "shop/") {
		return nil, status.Error(codes.PermissionDenied, "not yours")
	}
	resp := &secretv1.PutResponse{Version: 3}
	if req.Name == "shop/expiring" && req.TtlSeconds == 0 && !req.NoExpiry {
		resp.KeptTtlSeconds = 7200
	}
	return resp, nil
}

func TestSecretPutConfirmsByName(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	g := grpc.NewServer()
	secretv1.RegisterSecretsServer(g, shopSecrets{})
	go func() { _ = g.Serve(l) }()
	defer g.Stop()
	t.Setenv("SPIFFE_ENDPOINT_SOCKET", "tcp://"+l.Addr().String())
	file := filepath.Join(t.TempDir(), "value")
	if err := os.WriteFile(file, []byte("s3cret"), 0o600); err != nil {
		t.Fatal(err)
	}
	const want = "Wrote version 3 of secret shop/key\n"
	code, out, errOut := command("secret", "put", "shop/key", "--file", file)
	if code != 0 || errOut != want || strings.Contains(out, "Wrote") {
		t.Errorf("got exit code %d, %q and %q, want %q on standard error only", code, out, errOut, want)
	}
	code, _, errOut = command("secret", "put", "bank/key", "--file", file)
	if code != cli.ExitDenied || strings.Contains(errOut, "Wrote") {
		t.Errorf("got exit code %d and %q, want a denial without a confirmation", code, errOut)
	}

	for flags, keeps := range map[string]bool{"": true, "--ttl 0": false, "--ttl 1h": false} {
		code, _, errOut = command(append([]string{"secret", "put", "shop/expiring", "--file", file},
			strings.Fields(flags)...)...)
		if code != 0 || strings.Contains(errOut, "keeps the previous version's lifetime of 2h") != keeps {
			t.Errorf("flags %q: got exit code %d and %q, want the lifetime kept = %t", flags, code, errOut, keeps)
		}
	}

	if err := os.WriteFile(file, []byte("\ufeffs3cret"), 0o600); err != nil {
		t.Fatal(err)
	}
	code, _, errOut = command("secret", "put", "shop/key", "--file", file)
	if code != 0 || !strings.Contains(errOut, "warning: the value begins with a byte-order mark") {
		t.Errorf("got exit code %d and %q, want a warning about the byte-order mark", code, errOut)
	}
}

package admin

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/cmd/internal/admin/client/clienttest"
	"countersign.io/countersign/cmd/internal/cli"
)

func TestMintKeepsTheKey(t *testing.T) {
	key, err := mintKey("ec-p256")
	if err != nil {
		t.Fatal(err)
	}
	if _, err := mintKey("rot13"); cli.ExitCode(err) != cli.ExitUsage {
		t.Errorf("got %v", err)
	}
	d := clienttest.NewDomain(t, "example.org")
	dir := filepath.Join(t.TempDir(), "new")
	svid := d.SVID(t, "/x")
	m, err := mintedOf(mintRequest("spiffe://example.org/x"), mintResponse(svid.Certificate, d.Root), key, dir, false)
	if err != nil {
		t.Fatal(err)
	}
	if m.PrivateKey != "" || m.Certificate != "" {
		t.Error("the key is in what is printed")
	}
	for name, mode := range map[string]os.FileMode{"key.pem": 0o600, "svid.pem": 0o644, "bundle.pem": 0o644} {
		if info, err := os.Stat(filepath.Join(dir, name)); err != nil || info.Mode().Perm() != mode {
			t.Errorf("%s: %v, %v", name, info, err)
		}
	}
	if info, err := os.Stat(dir); err != nil || info.Mode().Perm() != 0o700 {
		t.Errorf("%v, %v", info, err)
	}
	if m, err = mintedOf(mintRequest("spiffe://example.org/x"), mintResponse(svid.Certificate, d.Root), key, "",
		true); err != nil || !strings.Contains(m.PrivateKey, "PRIVATE KEY") || len(m.Files) != 0 {
		t.Errorf("%+v, %v", m, err)
	}
	// A failed write is an error, and yields no output.
	if err := os.WriteFile(filepath.Join(dir, "file"), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := mintedOf(mintRequest("x"), mintResponse(svid.Certificate, d.Root), key,
		filepath.Join(dir, "file", "sub"), false); err == nil {
		t.Error("written below a file")
	}
}

func mintRequest(id string) *adminv1.MintX509Request { return &adminv1.MintX509Request{SpiffeId: id} }

func mintResponse(chain [][]byte, root []byte) *adminv1.MintX509Response {
	return &adminv1.MintX509Response{
		Chain: chain, Bundle: &workloadv1.Bundle{X509Authorities: [][]byte{root}}, NotAfter: timestamppb.Now(),
	}
}

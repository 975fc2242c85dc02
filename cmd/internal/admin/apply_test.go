package admin

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/rogpeppe/go-internal/testscript"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/clitest"
)

// sampleWriter returns "sample FILE", which writes the file with every kind and field. Its hosts become a closed port
// on loopback, because members fetch from them.
func sampleWriter(t *testing.T) clitest.Command {
	raw, err := os.ReadFile("../../../server/change/manifest/testdata/all.yaml")
	if err != nil {
		t.Fatal(err)
	}
	return func(t *testing.T, ts *testscript.TestScript, args []string) {
		text, closed := raw, freeAddress(t)
		for _, url := range []string{"main.example.org/keys", "ci.example.org/keys", "spiffe.partner.org:8443"} {
			text = bytes.ReplaceAll(text, []byte(url), []byte(closed+"/keys"))
		}
		text = bytes.ReplaceAll(text, []byte("in-cluster"), []byte(ts.MkAbs("absent.kubeconfig")))
		ts.Check(os.WriteFile(ts.MkAbs(args[0]), text, 0o600))
	}
}

func TestApplyWithoutAnAnswer(t *testing.T) {
	observedMember(t, "", "", func(string, proto.Message) { <-t.Context().Done() })
	file := filepath.Join(t.TempDir(), "a.yaml")
	entries := "entries:\n  - {spiffe_id: 'spiffe://example.org/a', selectors: ['k8s:ns:a']}\n"
	if err := os.WriteFile(file, []byte(entries), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, verb := range []string{"apply", "diff"} {
		code, _, text := runAlone(t, []string{verb, "-f", file, "--timeout", "50ms"})
		if code != cli.ExitUnavailable || !strings.Contains(text, "--timeout") {
			t.Errorf("%s: exit code %d, want %d: %s", verb, code, cli.ExitUnavailable, text)
		}
	}
}

func TestMassDeletionHasMoreTime(t *testing.T) {
	left := make(chan time.Duration, 1)
	serveMember(t, func(ctx context.Context, method string, _, _ proto.Message) error {
		if strings.HasSuffix(method, "/Apply") {
			deadline, _ := ctx.Deadline()
			left <- time.Until(deadline)
		}
		return nil
	})

	for flags, want := range map[string]bool{
		"": false, "--allow-mass-delete": true, "--allow-mass-delete --timeout 50s": false,
	} {
		args := "apply -f " + t.TempDir() + " --allow-empty --owner git --prune " + flags
		code, _, text := runAlone(t, strings.Fields(args))
		if len(left) == 0 {
			t.Fatalf("%s made no call, and exited with %d: %s", args, code, text)
		}
		if got := <-left; (got > time.Minute) != want {
			t.Errorf("%s gives the member %v; want more than a minute: %t", args, got, want)
		}
	}
}

package node

import (
	"context"
	"crypto/x509"
	"net"
	"path/filepath"
	"strings"
	"testing"

	wapi "github.com/spiffe/go-spiffe/v2/proto/spiffe/workload"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"google.golang.org/grpc"

	"countersign.io/countersign/cmd/internal/cli"
)

// fixedIdentities sends one answer, and keeps the stream open.
type fixedIdentities struct {
	wapi.UnimplementedSpiffeWorkloadAPIServer
	answer *wapi.X509SVIDResponse
}

func (f fixedIdentities) FetchX509SVID(_ *wapi.X509SVIDRequest,
	stream grpc.ServerStreamingServer[wapi.X509SVIDResponse]) error {
	if err := stream.Send(f.answer); err != nil {
		return err
	}
	<-stream.Context().Done()
	return nil
}

func serveIdentities(t *testing.T, ids ...string) {
	answer := &wapi.X509SVIDResponse{}
	for _, id := range ids {
		svid := contextOf(t, id).SVIDs[0]
		key, err := x509.MarshalPKCS8PrivateKey(svid.PrivateKey)
		if err != nil {
			t.Fatal(err)
		}
		cert := svid.Certificates[0].Raw
		answer.Svids = append(answer.Svids,
			&wapi.X509SVID{SpiffeId: id, X509Svid: cert, X509SvidKey: key, Bundle: cert})
	}

	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	g := grpc.NewServer()
	wapi.RegisterSpiffeWorkloadAPIServer(g, fixedIdentities{answer: answer})
	go func() { _ = g.Serve(l) }()
	t.Cleanup(g.Stop)
	t.Setenv("SPIFFE_ENDPOINT_SOCKET", "tcp://"+l.Addr().String())
}

// interrupting ends a command as soon as it prints something.
type interrupting struct {
	text      strings.Builder
	interrupt context.CancelFunc
}

func (w *interrupting) Write(p []byte) (int, error) {
	w.interrupt()
	return w.text.Write(p)
}

func untilFirstOutput(t *testing.T, args ...string) (code int, out, errOut string) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	root := newRoot()
	root.SetContext(ctx)
	o, e := &interrupting{interrupt: cancel}, &interrupting{interrupt: cancel}
	code = cli.Execute(root, args, o, e)
	return code, o.text.String(), e.text.String()
}

func TestIDSelectsOneIdentity(t *testing.T) {
	const web, api = "spiffe://example.org/web", "spiffe://example.org/api"
	serveIdentities(t, web, api)

	for _, verb := range []string{"fetch x509", "watch"} {
		run := func(flags ...string) (int, string, string) {
			return untilFirstOutput(t, append(strings.Fields(verb), flags...)...)
		}
		if _, out, errOut := run(); !strings.Contains(out, web) || !strings.Contains(out, api) {
			t.Errorf("%s printed %q and %q, want both identities", verb, out, errOut)
		}
		if _, out, errOut := run("--id", "example.org/api"); !strings.Contains(out, api) || strings.Contains(out, web) {
			t.Errorf("%s --id printed %q and %q, want only %s", verb, out, errOut, api)
		}
		if code, _, errOut := run("--id", "api"); code != cli.ExitUsage {
			t.Errorf("%s with a malformed ID exits with %d: %s", verb, code, errOut)
		}

		dir := t.TempDir()
		load := func() (*x509svid.SVID, error) {
			return x509svid.Load(filepath.Join(dir, "svid.pem"), filepath.Join(dir, "key.pem"))
		}
		_, out, errOut := run("--id", "spiffe://example.org/db", "--write", dir)
		if _, err := load(); err == nil || out != "" || !strings.Contains(errOut, api) {
			t.Errorf("%s with another's ID printed %q and %q, want no files, and the caller's IDs", verb, out, errOut)
		}
		_, _, errOut = run("--id", api, "--write", dir)
		if svid, err := load(); err != nil || svid.ID.String() != api {
			t.Errorf("%s wrote %v (%v, %s), want %s", verb, svid, err, errOut, api)
		}
	}

	if code, _, errOut := command("fetch", "x509", "--id", "spiffe://example.org/db"); code != cli.ExitDenied {
		t.Errorf("fetch x509 with another's ID exits with %d, want a denial: %s", code, errOut)
	}
	if code, _, errOut := command("watch", "--id", api, "--files", t.TempDir()); !strings.Contains(errOut, "combined") {
		t.Errorf("watch --files takes --id, and exits with %d: %s", code, errOut)
	}
}

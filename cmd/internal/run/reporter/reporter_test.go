package reporter

import (
	"context"
	"fmt"
	"net"
	"path/filepath"
	"slices"
	"testing"

	"github.com/spiffe/go-spiffe/v2/proto/spiffe/workload"
	"google.golang.org/grpc"

	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity/selfreport"
)

const web, shop = "spiffe://example.org/web", "spiffe://example.org/shop"

// agent gives its callers two identities, and keeps their reports.
type agent struct {
	workload.UnimplementedSpiffeWorkloadAPIServer
	meshv1.UnimplementedMeshServer
	heard chan string
}

func (*agent) FetchX509SVID(_ *workload.X509SVIDRequest,
	stream grpc.ServerStreamingServer[workload.X509SVIDResponse]) error {
	return stream.Send(&workload.X509SVIDResponse{Svids: []*workload.X509SVID{{SpiffeId: web}, {SpiffeId: shop}}})
}

func (a *agent) Report(_ context.Context, req *meshv1.ReportRequest) (*meshv1.ReportResponse, error) {
	for _, t := range req.Traffic {
		a.heard <- t.To + ": " + t.Reason
	}
	return &meshv1.ReportResponse{}, nil
}

// newReporter also returns a function that flushes, and requires these reports.
func newReporter(t *testing.T) (*Reporter, func(want ...string)) {
	path := filepath.Join(t.TempDir(), "s")
	l, err := net.Listen("unix", path)
	if err != nil {
		t.Fatal(err)
	}
	server, a := grpc.NewServer(), &agent{heard: make(chan string, 2*maxFailures)}
	workload.RegisterSpiffeWorkloadAPIServer(server, a)
	meshv1.RegisterMeshServer(server, a)
	go func() { _ = server.Serve(l) }()
	t.Cleanup(server.Stop)

	r := New(func() (string, error) { return "unix://" + path, nil })
	return r, func(want ...string) {
		t.Helper()
		r.Flush()
		var got []string
		for len(a.heard) > 0 {
			got = append(got, <-a.heard)
		}
		slices.Sort(got)
		if !slices.Equal(got, want) {
			t.Errorf("the agent has heard %q, want %q", got, want)
		}
	}
}

func TestLastingFailureIsRepeatedUntilItEnds(t *testing.T) {
	r, expect := newReporter(t)
	r.Set("folder", Failure{Cause: selfreport.Reload, Name: "/run/shop", ID: shop})
	r.Set("proxy", Failure{Cause: selfreport.OtherIdentity, Name: "x", ID: "spiffe://example.org/gone"})
	expect(shop+": reload /run/shop", web+": other-identity x")

	r.Set("proxy", Failure{})
	expect(shop+": reload /run/shop", web+": ended other-identity x")
	expect(shop + ": reload /run/shop")
}

func TestFailureWithoutAnIDHasThatOfTheCommand(t *testing.T) {
	r, expect := newReporter(t)
	r.ID = shop
	r.Set("file", Failure{Cause: selfreport.SecretMissing, Name: "key"})
	r.Set("folder", Failure{Cause: selfreport.Reload, Name: "/run/web", ID: web})
	expect(shop+": secret-missing key", web+": reload /run/web")
}

func TestSuccessBetweenFailedAttemptsIsReported(t *testing.T) {
	r, expect := newReporter(t)
	refused := Failure{Cause: selfreport.RouteRefused, Name: "db"}
	r.Note("db", refused)
	expect(web + ": route-refused db")
	expect()

	r.Set("db", Failure{})
	r.Note("db", refused)
	expect(web + ": ended route-refused db")
}

func TestCommandWithoutAFailureDoesNotConnect(t *testing.T) {
	r := New(func() (string, error) {
		t.Error("the reporter has looked for its agent, want no connection")
		return "", net.ErrClosed
	})
	stop := r.Start(t.Context(), false)
	r.Note("db", Failure{Cause: selfreport.RouteRefused, Name: "db"})
	r.Set("db", Failure{})
	stop()
}

func TestFailuresAreLimited(t *testing.T) {
	r := New(nil)
	for i := range 2 * maxFailures {
		r.Note("", Failure{Cause: selfreport.Write, Name: fmt.Sprint(i)})
	}
	if len(r.failures) != maxFailures {
		t.Errorf("the reporter holds %d failures, want %d", len(r.failures), maxFailures)
	}
}

func TestOnlyAnUnattendedExitLeavesFailuresBehind(t *testing.T) {
	const ended, left = web + ": ended program-down api", web + ": settings exec"
	for name, c := range map[string]struct {
		isStopped, atTerminal bool
		want                  string
	}{
		"under a supervisor": {want: left},
		"after SIGTERM":      {isStopped: true, want: ended},
		"at a terminal":      {atTerminal: true, want: ended},
	} {
		t.Run(name, func(t *testing.T) {
			r, expect := newReporter(t)
			r.Note("api", Failure{Cause: selfreport.ProgramDown, Name: "api"})
			expect(web + ": program-down api")

			command, cancel := context.WithCancel(t.Context())
			defer cancel()
			if c.isStopped {
				cancel()
			}
			r.Note("exec", Failure{Cause: selfreport.Settings, Name: "exec"})
			r.Start(command, c.atTerminal)()
			expect(c.want)
		})
	}
}

func TestLastingFailureOutlivesAStartTimeout(t *testing.T) {
	r, expect := newReporter(t)
	r.Set("files", Failure{Cause: selfreport.DiskFull, Name: "/run/web"})
	expect(web + ": disk-full /run/web")

	command, cancel := context.WithCancel(t.Context())
	cancel()
	r.Start(command, false)()
	expect(web+": disk-full /run/web", web+": disk-full /run/web") // at the exit, and by expect's own Flush
}

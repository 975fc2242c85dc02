package member

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/peercred"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/testing/simnet"
	"countersign.io/countersign/raft"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
)

func TestTaskFindings(t *testing.T) {
	for name, c := range map[string]struct {
		failure task.Failure
		want    string
	}{
		"with a subject": {
			task.Failure{Name: "sweep", Subject: "database shop", For: 200*time.Second + 1, Error: "no answer"},
			`^warning, member ca-1: the background task "sweep" \(database shop\) .* 3m20s, .*: no answer$`,
		},
		"a credential": {
			task.Failure{Name: "sweep", Error: "cannot reach https://me:hunter2@example.org"},
			`https://me:\[redacted:password\]@example.org$`,
		},
		"a long error":            {task.Failure{Name: "sweep", Error: strings.Repeat("x", 9000)}, `: x{253}\.\.\.$`},
		"control characters":      {task.Failure{Name: "sweep", Error: "a\x1b[2J\nb"}, `^[[:print:]]+$`},
		"with a check of its own": {task.Failure{Name: "sweep", ReportedBy: "seal", Error: "no answer"}, `^$`},
	} {
		var x checks.Report
		examineTasks(&x, "ca-1", []task.Failure{c.failure})
		got := ""
		for _, f := range x.Findings {
			got += f.Severity + ", " + f.Where + ": " + f.What
		}
		if !regexp.MustCompile(c.want).MatchString(got) {
			t.Errorf("%s: found %q, want %q", name, got, c.want)
		}
	}
}

func TestCausesOfFailingTasks(t *testing.T) {
	noLeader := fmt.Errorf("storing a lease: %w", raft.ErrNoLeader)
	for want, failure := range map[string]task.Failure{
		finding.NoLeader: {Name: "sweep", Subject: "database shop", Cause: noLeader},
		"database shop":  {Name: "sweep", Subject: "database shop", Cause: io.EOF},
		"sweep":          {Name: "sweep", Error: "another service has no leader", Cause: io.EOF},
	} {
		// The task that exceeds the report's limit must not give its cause to the last finding.
		failing := append(slices.Repeat([]task.Failure{failure}, checks.MaxFindings), task.Failure{Name: "omitted"})
		var x checks.Report
		examineTasks(&x, "ca-1", failing)
		if got := x.Findings[checks.MaxFindings-1].Cause; got.GetKind() != finding.Effect || got.GetKey() != want {
			t.Errorf("got the subject %v, want an effect of %q", got, want)
		}
	}
}

// A leader cannot finish a recovery while it cannot delete the recovery's marker.
func TestFailingTaskIsReportedUntilRepairOrNewLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		must := func(err error) {
			t.Helper()
			if err != nil {
				t.Fatal(err)
			}
		}
		network := simnet.New(1, time.Millisecond)
		well := startVirtual(t, network, 1, "")
		token, err := adminv1.NewAdminClient(well.socket).CreateToken(t.Context(),
			&adminv1.CreateTokenRequest{Purpose: identity.JoinServer})
		must(err)
		tokenFile := filepath.Join(t.TempDir(), "token")
		must(os.WriteFile(tokenFile, []byte(token.Token), 0o600))
		sick := startVirtual(t, network, 2, "join_token_file: "+tokenFile)
		lead := func(from, to virtualMember) {
			t.Helper()
			until(t, to.c.Name+" leads", func() bool {
				return to.node.IsLeader() || from.node.TransferLeader(t.Context(), to.c.Name) == nil
			})
		}
		wantFailing := func(when string, want int) {
			t.Helper()
			pattern := regexp.MustCompile(
				`^warning, member ca-2: the background task "finish the recovery" .* 3m\d+s, .*directory not empty$`)
			for _, asked := range []virtualMember{well, sick} {
				got := asked.taskFindings(t)
				if len(got) != want || (want > 0 && !pattern.MatchString(got[0])) {
					t.Errorf("%s, %s finds %q, want %d like %q", when, asked.c.Name, got, want, pattern)
				}
			}
			for path, line := range map[string]string{
				"/metrics": fmt.Sprintf("\ncountersign_tasks_failing %d\n", want), "/ready": "",
			} {
				status, body := sick.getHealth(t, path)
				if status != http.StatusOK || !strings.Contains(body, line) || strings.Contains(body, "not empty") {
					t.Errorf("%s, %s answers %d, want 200 with %q and no error:\n%s", when, path, status, line, body)
				}
			}
		}

		obstacle := filepath.Join(sick.data.File("recovered"), "obstacle")
		must(os.MkdirAll(obstacle, 0o700))
		lead(well, sick)
		time.Sleep(task.ReportAfter - 10*time.Second)
		wantFailing("after a short failure", 0)
		time.Sleep(20 * time.Second)
		wantFailing("after a lasting failure", 1)

		lead(sick, well)
		wantFailing("under another leader", 0)
		lead(well, sick)
		time.Sleep(task.ReportAfter + 10*time.Second)
		wantFailing("in the next term", 1)

		must(os.Remove(obstacle))
		time.Sleep(2 * time.Second)
		wantFailing("after the repair", 0)
	})
}

// virtualMember is a real member on a network in memory, which can therefore run on virtual time.
type virtualMember struct {
	*member
	host   *simnet.Host
	ip     string
	socket *grpc.ClientConn
}

const (
	virtualSocketPort = 1
	virtualHealthPort = 8080
)

// localAdminSocket makes every caller the member's own user.
type localAdminSocket struct{ net.Listener }

func (l localAdminSocket) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	return peercred.Simulated{Conn: c, Peer: unix.Ucred{Uid: uint32(os.Geteuid())}}, err
}

func startVirtual(t *testing.T, network *simnet.Network, n int, more string) virtualMember {
	t.Helper()
	ip := fmt.Sprint("192.0.2.", n)
	host := network.Listen(ip)
	c, err := config.ParseServer("test", fmt.Appendf(nil, "version: 1\ntrust_domain: example.org\nname: ca-%d\n"+
		"listen: %[2]s:8443\nhealth: %[2]s:%[3]d\ndata_dir: %[4]s/data\nadmin_socket: %[4]s/s\n%[5]s",
		n, ip, virtualHealthPort, shortDir(t), more))
	if err != nil {
		t.Fatal(err)
	}
	m, _, _ := startMember(t, c, func(m *member) {
		m.bind = func(_, address string) (net.Listener, error) {
			return host.ListenPort(int(netip.MustParseAddrPort(address).Port())), nil
		}
		m.bindAdmin = func(string) (net.Listener, error) {
			return localAdminSocket{host.ListenPort(virtualSocketPort)}, nil
		}
		m.dialer.Connect = func(ctx context.Context, _, address string) (net.Conn, error) {
			to := netip.MustParseAddrPort(address)
			return host.DialPort(ctx, to.Addr().String(), int(to.Port()))
		}
	})
	socket, err := grpc.NewClient("passthrough:///member", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			return host.DialPort(ctx, ip, virtualSocketPort)
		}))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = socket.Close() })
	return virtualMember{member: m, host: host, ip: ip, socket: socket}
}

func (m virtualMember) taskFindings(t *testing.T) (found []string) {
	t.Helper()
	res, err := adminv1.NewCheckupClient(m.socket).Examine(t.Context(), &adminv1.ExamineRequest{})
	if err != nil {
		t.Fatal(err)
	}
	for _, f := range res.Findings {
		if f.Check == "tasks" {
			found = append(found, f.Severity+", "+f.Where+": "+f.What)
		}
	}
	return found
}

func (m virtualMember) getHealth(t *testing.T, path string) (status int, body string) {
	t.Helper()
	client := http.Client{Transport: &http.Transport{
		DisableKeepAlives: true,
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			return m.host.DialPort(ctx, m.ip, virtualHealthPort)
		},
	}}
	res, err := client.Get("http://" + m.c.Health + path)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = res.Body.Close() }()
	raw, err := io.ReadAll(res.Body)
	if err != nil {
		t.Fatal(err)
	}
	return res.StatusCode, string(raw)
}

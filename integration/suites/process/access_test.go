//go:build integration

package process

import (
	"fmt"
	"net"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// TestAccess follows one pair of services from the first refusal to the audit log.
func TestAccess(t *testing.T) {
	t.Parallel()
	w := harness.NewAccessWorld(t, 1, "")
	program := w.EchoProgram()
	_, port, _ := net.SplitHostPort(program)
	web, db := w.Link("web", "db", program)
	w.IsRefused(web, "without a rule")

	allow := w.Rule("web", "db", "--allow", "--port", port)
	open := w.Hold(web)
	checkExec(w, db)

	deny := w.Rule("*", "db", "--deny")
	w.AwaitCut(open)
	w.IsRefused(web, "despite a deny")
	w.OnRecord("refused", w.IDOf("web"), w.IDOf("db"), "no rule allows it")

	if db.Stop(); db.Code() != 0 { // its last report ends the minute
		t.Errorf("the proxy's exit code is %d", db.Code())
	}
	w.OnRecord("refused", w.IDOf("web"), deny, `"cut"`)
	w.OnRecord("ok", w.IDOf("web"), w.IDOf("db"), allow, port)

	w.MustAdmin("intention", "delete", deny)
	file := filepath.Join(w.Dir, "rules.yaml")
	harness.WriteFile(t, file, fmt.Appendf(nil, "intentions: [{from: %q, to: %q, action: deny}]", w.IDOf("*"),
		w.IDOf("db")))
	if out := w.MustAdmin("intention", "simulate", "-f", file); !strings.Contains(out, w.IDOf("web")) {
		t.Errorf("simulate does not name the caller that would be denied:\n%s", out)
	}
}

func checkExec(w *harness.AccessWorld, db *harness.ProxyProcess) {
	s := w.ExecAs("web",
		`echo $(ulimit -Hc) $SPIFFE_ENDPOINT_SOCKET $COUNTERSIGN_SPIFFE_ID $COUNTERSIGN_OUTBOUND_DB; read n; exit $n`,
		"--endpoint", w.Node.Endpoint(), "--outbound", "127.0.0.1:0="+db.Address+","+w.IDOf("db")+",name=db",
		"--same-user")
	s.Env = append(s.Env, "SPIFFE_ENDPOINT_SOCKET=")
	out := &harness.ProxyProcess{Address: s.Piped().Says("0 " + w.Node.Endpoint() + " " + w.IDOf("web"))}
	open := w.Hold(out)
	fmt.Fprintln(s.In, 42)
	w.AwaitDrain(out)
	w.Must(harness.EchoOn(open))
	open.Close()
	s.Exits(42)

	// A killed exec has the code -1, and an orphan would keep the output open.
	for signal, code := range map[syscall.Signal]int{syscall.SIGTERM: 128 + 15, syscall.SIGKILL: -1} {
		s = w.ExecAs("web", "echo up; read n").Piped()
		s.Says("up")
		w.Must(s.Process.Signal(signal))
		s.Exits(code)
	}
}

package integration

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"
)

// TestAccess follows one pair of services from the first refusal to the audit log.
func TestAccess(t *testing.T) {
	t.Parallel()
	w := newAccessWorld(t, 1, "")
	program := w.echoProgram()
	_, port, _ := net.SplitHostPort(program)
	web, db := w.link("web", "db", program)
	w.isRefused(web, "without a rule")

	allow := w.rule("web", "db", "--allow", "--port", port)
	open := w.hold(web)
	w.checkExec(db)

	deny := w.rule("*", "db", "--deny")
	w.awaitCut(open)
	w.isRefused(web, "despite a deny")
	w.onRecord("refused", w.idOf("web"), w.idOf("db"), "no rule allows it")

	if db.Stop(); db.Code() != 0 { // its last report ends the minute
		t.Errorf("the proxy's exit code is %d", db.Code())
	}
	w.onRecord("refused", w.idOf("web"), deny, `"cut"`)
	w.onRecord("ok", w.idOf("web"), w.idOf("db"), allow, port)

	w.admin("intention", "delete", deny)
	file := filepath.Join(w.Dir, "rules.yaml")
	writeFile(t, file, fmt.Appendf(nil, "intentions: [{from: %q, to: %q, action: deny}]", w.idOf("*"), w.idOf("db")))
	if out := w.admin("intention", "simulate", "-f", file); !strings.Contains(out, w.idOf("web")) {
		t.Errorf("simulate does not name the caller that would be denied:\n%s", out)
	}
}

// execScript is a shell script under countersign-agent exec.
type execScript struct {
	*exec.Cmd
	w   *accessWorld
	in  io.Writer
	out *bufio.Reader
}

// execAs prepares a script that runs as a service.
func (w *accessWorld) execAs(name, script string, flags ...string) *execScript {
	s := &execScript{w: w, Cmd: exec.CommandContext(w.ctx, filepath.Join(bin, "countersign-agent"),
		slices.Concat([]string{"exec"}, flags, []string{"--", "sh", "-c", script})...)}
	s.Env, s.SysProcAttr = append(os.Environ(), w.envOf(name)...), &syscall.SysProcAttr{Setsid: true}
	return s
}

// piped starts the script with pipes for its input and for all output.
func (s *execScript) piped() *execScript {
	in, err := s.StdinPipe()
	s.w.must(err)
	out, err := s.StdoutPipe()
	s.w.must(err)
	s.w.must(out.(*os.File).SetDeadline(time.Now().Add(time.Minute)))
	s.Stderr, s.in, s.out = s.Stdout, in, bufio.NewReader(out)
	s.w.must(s.Start())
	return s
}

// says reads a line with this prefix, and returns the rest of it.
func (s *execScript) says(prefix string) string {
	s.w.t.Helper()
	line, err := s.out.ReadString('\n')
	rest, ok := strings.CutPrefix(line, prefix)
	if err != nil || !ok {
		s.w.t.Fatalf("the script said %q (%v), want %q", line, err, prefix)
	}
	return strings.TrimSpace(rest)
}

// exits checks that exec and the script both end without another word.
func (s *execScript) exits(code int) {
	s.w.t.Helper()
	if rest, err := io.ReadAll(s.out); len(rest) > 0 || os.IsTimeout(err) {
		s.w.t.Fatalf("at the end: %q, %v", rest, err)
	}
	if err := s.Wait(); s.ProcessState.ExitCode() != code {
		s.w.t.Errorf("exec ended with %v, want code %d", err, code)
	}
}

func (w *accessWorld) checkExec(db *proxyProcess) {
	s := w.execAs("web", `echo $(ulimit -Hc) $SPIFFE_ENDPOINT_SOCKET $COUNTERSIGN_SPIFFE_ID $COUNTERSIGN_OUTBOUND_DB; read n; exit $n`,
		"--endpoint", w.node.Endpoint(), "--outbound", "127.0.0.1:0="+db.address+","+w.idOf("db")+",name=db")
	s.Env = append(s.Env, "SPIFFE_ENDPOINT_SOCKET=")
	out := &proxyProcess{address: s.piped().says("0 " + w.node.Endpoint() + " " + w.idOf("web"))}
	open := w.hold(out)
	fmt.Fprintln(s.in, 42)
	w.awaitDrain(out)
	w.must(echoOn(open))
	open.Close()
	s.exits(42)

	// A killed exec has the code -1, and an orphan would keep the output open.
	for signal, code := range map[syscall.Signal]int{syscall.SIGTERM: 128 + 15, syscall.SIGKILL: -1} {
		s = w.execAs("web", "echo up; read n").piped()
		s.says("up")
		w.must(s.Process.Signal(signal))
		s.exits(code)
	}
}

// awaitDrain waits until a proxy has closed its listener.
func (w *accessWorld) awaitDrain(p *proxyProcess) {
	w.t.Helper()
	w.eventually("the listener closes", func() error {
		if err := p.call(); !errors.Is(err, syscall.ECONNREFUSED) {
			return fmt.Errorf("a call returned %v", err)
		}
		return nil
	})
}

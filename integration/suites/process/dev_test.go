//go:build integration

package process

import (
	"bufio"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// developer returns a shell with an access.yaml. The test fails if anything is left in its home or temporary directory.
func developer(t *testing.T) *harness.Terminal {
	dir, err := os.MkdirTemp("", "cs-") // short enough for sockets
	if err != nil {
		t.Fatal(err)
	}
	empty := filepath.Join(dir, "a b")
	t.Cleanup(func() {
		if left, err := os.ReadDir(empty); err != nil || len(left) > 0 {
			t.Errorf("dev left %v behind (%v), want nothing", left, err)
		}
		os.RemoveAll(dir)
	})

	shell := &harness.Terminal{T: t, Ctx: t.Context(), Dir: dir, Env: []string{
		"PATH=" + harness.Bin + ":" + os.Getenv("PATH"), "HOME=" + empty, "TMPDIR=" + empty,
		"COUNTERSIGN_CONTEXT=production",
	}}
	shell.Enter = func(f func() error) error { return f() }
	shell.OK(`mkdir "$HOME" && chmod 755 .`)
	harness.WriteFile(t, filepath.Join(dir, "access.yaml"), fmt.Appendf(nil, `entries:
  - {spiffe_id: spiffe://shop.test/web, selectors: [agent:kind:join_token, unix:uid:%d]}
  - {spiffe_id: spiffe://shop.test/other, selectors: [agent:kind:join_token, unix:uid:10001]}
`, os.Getuid()))
	return shell
}

func TestDevRunsTenCommandsAtOnce(t *testing.T) {
	shell := developer(t)
	var all sync.WaitGroup
	for range 10 {
		all.Go(func() {
			out, _, err := shell.Run("countersign dev --apply access.yaml -- " +
				"sh -c 'countersign-agent fetch x509 && countersign status >/dev/null'")
			if err != nil || strings.Count(out, "spiffe://") != 1 || !strings.Contains(out, "spiffe://shop.test/web") {
				t.Errorf("the command printed %q (%v), want only the identity of the file", out, err)
			}
		})
	}
	all.Wait()
}

func TestDevPassesOnOutputAndExitCode(t *testing.T) {
	t.Parallel()
	shell := developer(t)
	long := strings.Repeat("x", 100)
	for line, want := range map[string]string{
		`echo in | countersign dev -- sh -c 'cat; echo "[$1]$2"; exit 42' sh '' --data`: "in\n[]--data\n42\n",

		`countersign dev -- sh -c 'kill -KILL $$'`:                          "137\n",
		"countersign dev -- no-such-program":                                "127\n",
		"countersign dev --data a%2Fb -- echo ran":                          "2\n",
		"countersign dev --":                                                "2\n",
		"countersign dev echo ran":                                          "2\n",
		"countersign dev --apply absent.yaml -- echo ran":                   "2\n",
		"countersign dev --apply /dev/null -- echo ran":                     "2\n",
		"countersign dev --apply access.yaml --trust-domain x -- echo ran":  "2\n",
		"countersign dev --data kept -- true && ls kept/data/member.json":   "kept/data/member.json\n0\n",
		"mkdir " + long + " && TMPDIR=" + long + " countersign dev -- true": "0\n",
	} {
		if got := shell.OK(line + "; echo $?"); got != want {
			t.Errorf("%s: output and exit code = %q, want %q", line, got, want)
		}
	}
}

func TestDevServesUntilASignalledCommandEnds(t *testing.T) {
	t.Parallel()
	shell := developer(t)
	dev := exec.CommandContext(t.Context(), filepath.Join(harness.Bin, "countersign"), "dev", "--", "sh", "-c",
		`trap 'kill $!; countersign-agent fetch x509; exit 9' TERM; sleep 600 >&- & echo up; wait`)
	dev.Env = shell.Env
	pipe, err := dev.StdoutPipe()
	if err == nil {
		err = dev.Start()
	}
	if err != nil {
		t.Fatal(err)
	}

	out := bufio.NewReader(pipe)
	if line, err := out.ReadString('\n'); line != "up\n" {
		t.Fatalf("the first line is %q (%v), want that of the command", line, err)
	}
	dev.Process.Signal(syscall.SIGTERM)

	rest, _ := io.ReadAll(out)
	err = dev.Wait()
	if dev.ProcessState.ExitCode() != 9 || !strings.Contains(string(rest), "spiffe://dev.test/user/") {
		t.Errorf("after SIGTERM, dev printed %q and ended with %v, want an SVID and exit code 9", rest, err)
	}
}

func TestDevRestarts(t *testing.T) {
	t.Parallel()
	shell := developer(t)
	const dev = "countersign dev --data ca "
	shell.OK(dev + "--trust-domain shop.test -- countersign entry create --id spiffe://shop.test/by-hand " +
		"-s agent:kind:join_token -s unix:uid:10002")
	shell.OK(dev + "--apply access.yaml -- sed -i /other/d access.yaml")

	entries := shell.OK(dev + "--apply access.yaml -- countersign entry list")
	for id, want := range map[string]bool{"/web": true, "/by-hand": true, "/other": false, "/user/": false} {
		if got := strings.Contains(entries, id); got != want {
			t.Errorf("the entry %s exists: %v, want %v", id, got, want)
		}
	}
	if agents := shell.OK(dev + "-- countersign agent list"); strings.Count(agents, "/countersign/agent/") != 1 {
		t.Errorf("after four starts the agents are\n%s\nwant one", agents)
	}

	// A ban outlasts a restart, but does not shut out the next agent.
	shell.OK(dev + "-- countersign agent ban countersign-dev")
	shell.OK(dev + "-- sh -c 'countersign-agent fetch x509 && countersign agent list | grep banned'")

	for _, line := range []string{dev + "--trust-domain other.test -- true", "rm -r ca/data/raft; " + dev + "-- true"} {
		_, stderr, err := shell.Run(line)
		if err == nil || !strings.Contains(stderr, "To start over") {
			t.Errorf("%s: %v: %s, want advice to start over", line, err, stderr)
		}
	}
}

func TestDevSharesOnlyTheAgentSocket(t *testing.T) {
	t.Parallel()
	harness.NeedRoot(t)
	shell := developer(t)
	shell.OK(`install "$(command -v countersign-agent)" .`) // where another user can run it
	const asOther = "countersign dev --apply access.yaml --data ca --agent-socket shared/api.sock -- " +
		"setpriv --reuid 10001 --regid 10001 --clear-groups "

	out := shell.OK("umask 077; " + asOther + "sh -c './countersign-agent fetch x509 && ! cd ca && echo shared/*'")
	if !strings.Contains(out, "spiffe://shop.test/other") || !strings.HasSuffix(out, "\nshared/api.sock\n") {
		t.Errorf("another user printed %q, want its own identity, and only the socket", out)
	}

	// Without the capability, the agent serves that user nothing. It tells each caller, and logs the reason once.
	out, stderr, _ := shell.Run("setpriv --bounding-set -sys_ptrace " + asOther +
		`sh -c 'for c in "fetch x509" "fetch bundle" "secret get a" explain; do ./countersign-agent $c 2>&1; done'`)
	if strings.Count(out, "the agent cannot identify this process") != 4 || strings.Contains(out, "shop.test") {
		t.Errorf("the callers printed %q, want four explanations", out)
	}
	if strings.Count(stderr, "must run as root with CAP_SYS_PTRACE") != 1 {
		t.Errorf("dev logged %q, want the reason once", stderr)
	}
}

package harness

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/internal/testing/manual"
)

// A plan is a Bash script in testdata/manual that prepares a world and types the manual's command lines into it.
// lib.bash has its functions. These directives take lines from the page, so that a plan holds no copy of them:
//
//	@page PATH         the page of the following directives
//	@page PATH #TITLE  the same, with only the command lines of this section and its subsections
//	@one PREFIX        the next unused line that begins so; it must succeed
//	@all PREFIX        every such line; without a prefix, the rest of the page that is no other test's duty
//	@soon PREFIX       like @one, repeated until it succeeds
//	@fails CODE PREFIX like @one, with this exit code, or one of several with commas between them
//	@start PREFIX      like @one, in the background; it must run until stop, or to the plan's end
//	@file PATH [WORDS] add the fenced block that begins with "# PATH WORDS" to the file PATH
//
// A line of a block that is fenced as console must also print what the page shows below it.
const Plans = "testdata/manual"

var directive = regexp.MustCompile(`^@(page|one|all|soon|fails [\d,]+|start|file)(?: (.*))?$`)

func ManualLines(t *testing.T) []manual.Line {
	t.Helper()
	lines, err := manual.Read(os.DirFS(".."))
	if err != nil || len(lines) < 200 {
		t.Fatalf("found %d command lines: %v", len(lines), err)
	}
	return lines
}

// ManualPage returns a page below docs, with the whole file from examples in the place of each excerpt.
func ManualPage(t *testing.T, page string) string {
	t.Helper()
	text, err := manual.Page(os.DirFS(".."), filepath.Join("docs", page))
	if err != nil {
		t.Fatalf("reading the manual: %v", err)
	}
	return text
}

// ExpandPlan returns a plan as plain Bash, and the lines that it types.
func ExpandPlan(t *testing.T, file string, lines []manual.Line) (script string, typed []manual.Line) {
	t.Helper()
	quote := func(s string) string { return "'" + strings.ReplaceAll(s, "'", `'\''`) + "'" }
	var page, section string
	duties := ManualDuties()
	for i, text := range strings.Split(TextOf(t, file), "\n") {
		m := directive.FindStringSubmatch(text)
		if m == nil {
			script += text + "\n"
			continue
		}
		before := len(script)
		switch verb, prefix := m[1], m[2]; verb {
		case "page":
			page, section, _ = strings.Cut(prefix, " #")
			continue
		case "file":
			if _, block, ok := strings.Cut(TextOf(t, "../"+page), "\n# "+prefix+"\n"); ok {
				block, _, _ = strings.Cut(block, "\n```")
				script += fmt.Sprintln("append", strings.TrimSuffix(strings.Fields(prefix)[0], ","), quote(block))
			}
		default:
			for _, l := range lines {
				if l.Page != page || !strings.HasPrefix(l.Text, prefix) || slices.Contains(typed, l) {
					continue
				}
				if section != "" && !l.Under(section) {
					continue
				}
				if prefix == "" && slices.ContainsFunc(duties, func(d Duty) bool { return d.Covers(l) }) {
					continue
				}
				typed = append(typed, l)
				script += fmt.Sprintln("typed", l.Where(), quote(l.Text), quote(l.OutputPattern()), verb)
				if verb != "all" {
					break
				}
			}
		}
		if len(script) == before && text != "@all" {
			t.Errorf("%s:%d: %s has nothing for %s", file, i+1, page, text)
		}
	}
	return script, typed
}

// RunPlan runs a plan, inside the command that launcher names if there is one.
func RunPlan(t *testing.T, file string, launcher ...string) {
	t.Helper()
	script, _ := ExpandPlan(t, file, ManualLines(t))
	if t.Failed() {
		return
	}
	work, err := os.MkdirTemp("", "cs-") // short: sockets live in it
	if err != nil {
		t.Fatal(err)
	}
	defer os.RemoveAll(work)
	script = TextOf(t, filepath.Join(Plans, "lib.bash")) + script + "finish\n"
	if err := os.WriteFile(filepath.Join(work, "plan"), []byte(script), 0o600); err != nil {
		t.Fatal(err)
	}
	examples, err := filepath.Abs("../examples")
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 8*time.Minute)
	defer cancel()
	argv := append(launcher, "bash", filepath.Join(work, "plan"))
	cmd := exec.CommandContext(ctx, argv[0], argv[1:]...)
	cmd.Env = []string{"PATH=" + os.Getenv("PATH"), "GORACE=atexit_sleep_ms=0", "WORK=" + work, "BIN=" + Bin,
		"SERVERS=" + cluster.Tool("servers"), "EXAMPLES=" + examples}
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	cmd.WaitDelay = 5 * time.Second
	out, err := cmd.CombinedOutput()
	if cmd.Process != nil {
		_ = syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) // what a failed plan has left
	}
	t.Logf("%s", out)
	if err != nil {
		t.Errorf("%s: %v", file, err)
	}
}

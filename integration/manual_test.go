package integration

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

	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/manual"
)

// A plan is a Bash script in testdata/manual that prepares a world and types the manual's command lines into it.
// lib.bash has its functions. These directives take lines from the page, so that a plan holds no copy of them:
//
//	@page PATH         the page of the following directives
//	@one PREFIX        the next unused line that begins so; it must succeed
//	@all PREFIX        every such line; without a prefix, the rest of the page
//	@soon PREFIX       like @one, repeated until it succeeds
//	@fails CODE PREFIX like @one, with this exit code
//	@start PREFIX      like @one, in the background; it must run until stop, or to the plan's end
//	@file PATH [WORDS] add the fenced block that begins with "# PATH WORDS" to the file PATH
const plans = "testdata/manual"

var directive = regexp.MustCompile(`^@(page|one|all|soon|fails \d+|start|file)(?: (.*))?$`)

func manualLines(t *testing.T) []manual.Line {
	t.Helper()
	lines, err := manual.Read(os.DirFS(".."))
	if err != nil || len(lines) < 200 {
		t.Fatalf("found %d command lines: %v", len(lines), err)
	}
	return lines
}

// expandPlan returns a plan as plain Bash, and the lines that it types.
func expandPlan(t *testing.T, file string, lines []manual.Line) (script string, typed []manual.Line) {
	t.Helper()
	quote := func(s string) string { return "'" + strings.ReplaceAll(s, "'", `'\''`) + "'" }
	var page string
	for i, text := range strings.Split(textOf(t, file), "\n") {
		m := directive.FindStringSubmatch(text)
		if m == nil {
			script += text + "\n"
			continue
		}
		before := len(script)
		switch verb, prefix := m[1], m[2]; verb {
		case "page":
			page = prefix
			continue
		case "file":
			if _, block, ok := strings.Cut(textOf(t, "../"+page), "\n# "+prefix+"\n"); ok {
				block, _, _ = strings.Cut(block, "\n```")
				script += fmt.Sprintln("append", strings.TrimSuffix(strings.Fields(prefix)[0], ","), quote(block))
			}
		default:
			for _, l := range lines {
				if l.Page != page || !strings.HasPrefix(l.Text, prefix) || slices.Contains(typed, l) || excuse(l) >= 0 {
					continue
				}
				typed = append(typed, l)
				script += fmt.Sprintln("typed", l.Where(), quote(l.Text), verb)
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

func textOf(t *testing.T, file string) string {
	t.Helper()
	raw, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	return string(raw)
}

// runPlan runs a plan, inside the command that launcher names if there is one.
func runPlan(t *testing.T, file string, launcher ...string) {
	t.Helper()
	script, _ := expandPlan(t, file, manualLines(t))
	if t.Failed() {
		return
	}
	work, err := os.MkdirTemp("", "cs-") // short: sockets live in it
	if err != nil {
		t.Fatal(err)
	}
	defer os.RemoveAll(work)
	script = textOf(t, filepath.Join(plans, "lib.bash")) + script + "finish\n"
	if err := os.WriteFile(filepath.Join(work, "plan"), []byte(script), 0o600); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 8*time.Minute)
	defer cancel()
	argv := append(launcher, "bash", filepath.Join(work, "plan"))
	cmd := exec.CommandContext(ctx, argv[0], argv[1:]...)
	cmd.Env = []string{"PATH=" + os.Getenv("PATH"), "GORACE=atexit_sleep_ms=0", "WORK=" + work, "BIN=" + bin}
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

// TestManualFirstSteps types the README's first steps, which need no root.
func TestManualFirstSteps(t *testing.T) {
	t.Parallel()
	for _, socket := range []string{config.DefaultAdminSocket, config.DefaultAgentSocket} {
		if _, err := os.Lstat(socket); !os.IsNotExist(err) {
			t.Skipf("Countersign is installed on this machine: %s", socket)
		}
	}
	runPlan(t, filepath.Join(plans, "first-steps.bash"))
}

// TestManualIsRun fails for a command line of the manual that no test runs and that notRun does not excuse.
func TestManualIsRun(t *testing.T) {
	lines := manualLines(t)
	files, err := filepath.Glob(filepath.Join(plans, "*"))
	if err != nil {
		t.Fatal(err)
	}
	var typed []manual.Line
	for _, file := range files {
		_, more := expandPlan(t, file, lines)
		typed = append(typed, more...)
	}
	elsewhere, used, counts := runElsewhere(t, lines), map[int]bool{}, map[string]int{}
	for _, l := range lines {
		switch i := excuse(l); {
		case i >= 0:
			used[i] = true
			counts["excused"]++
		case slices.Contains(typed, l):
			counts["typed by a plan"]++
		case onKubernetes(l):
			counts["typed by meshManual"]++
		case elsewhere(l):
			counts["run by the test of its page"]++
		default:
			t.Errorf("%s: no test runs this line; add it to a plan in integration/%s:\n%s", l.Where(), plans, l.Text)
		}
	}
	for i, n := range notRun {
		if !used[i] {
			t.Errorf("notRun: %s has no line like %s", n.page, n.line)
		}
	}
	t.Log(counts)
}

var (
	literal    = regexp.MustCompile(`"([^"\n]+)"`)
	sectionEnd = regexp.MustCompile(`("#[^"]+"), "#[^"]+"`) // the second heading names where a test stops
)

// runElsewhere knows the lines that the tests of Kubernetes and of the recipes run. These take a line by its beginning
// (documented), or a whole section by its heading, so it looks for those strings in their source.
func runElsewhere(t *testing.T, lines []manual.Line) func(manual.Line) bool {
	sources, err := filepath.Glob("*_test.go")
	if err != nil {
		t.Fatal(err)
	}
	named := map[string][]string{} // by a folder of docs
	for _, file := range sources {
		source, folder := textOf(t, file), "docs/kubernetes/"
		if strings.HasPrefix(file, "consumers_") {
			folder = "docs/consumers/"
		} else if !strings.Contains(source, "documented(") || file == "manual_test.go" {
			continue
		}
		for _, m := range literal.FindAllStringSubmatch(sectionEnd.ReplaceAllString(source, "$1"), -1) {
			named[folder] = append(named[folder], m[1])
		}
	}
	run := map[string]bool{} // by text, because a page may repeat a line of another
	for _, l := range lines {
		folder := filepath.Dir(l.Page) + "/"
		if l.Page == "docs/KUBERNETES.md" {
			folder = "docs/kubernetes/"
		}
		run[l.Text] = run[l.Text] || slices.ContainsFunc(named[folder], func(s string) bool {
			if folder == "docs/consumers/" {
				return l.Fenced && s == l.Heading
			}
			ambiguous := func(other manual.Line) bool {
				return other.Page == l.Page && other.Text != l.Text && strings.HasPrefix(other.Text, s)
			}
			return strings.Contains(s, " ") && strings.HasPrefix(l.Text, s) && !slices.ContainsFunc(lines, ambiguous) ||
				strings.HasPrefix(s, "#") && strings.TrimSuffix(strings.TrimLeft(s, "# "), `\n`) == l.Heading
		})
	}
	return func(l manual.Line) bool { return run[l.Text] }
}

var kubernetesLine = regexp.MustCompile(`^docs/(MESH|RUNBOOKS|TRACES)\.md (kubectl|countersign mesh) |` +
	` kubectl (label namespace countersign pod-|annotate .*may-lose|get intentions .*xargs|delete secretsyncs)`)

// onKubernetes reports whether meshManual types the line.
func onKubernetes(l manual.Line) bool {
	return kubernetesLine.MatchString(l.Page+" "+l.Text) && excuse(l) < 0
}

// excuse returns the index of the line's row in notRun, or -1.
func excuse(l manual.Line) int {
	return slices.IndexFunc(notRun, func(n excused) bool {
		return strings.HasPrefix(l.Page, n.page) && n.line.MatchString(l.Text)
	})
}

type excused struct {
	page   string // the beginning of its path
	line   *regexp.Regexp
	reason string
}

// notRun lists the command lines that no test runs as they stand. TestManualParses checks their commands and flags.
var notRun = []excused{
	{"", regexp.MustCompile(`^(\w+=\w+ )?(make|go test|go run) |^(\./)?integration/`), "it builds or tests the code"},
	{"docs/BACKUP.md", regexp.MustCompile(`s3://BUCKET`), "it needs a bucket"},
	{"docs/kubernetes/backup.md", regexp.MustCompile(`countersign-s3`), "it needs a bucket"},
	{
		"docs/kubernetes/clusters.md", regexp.MustCompile(`--context edge|edge\.kubeconfig`),
		"it needs a second Kubernetes cluster",
	},
	{"docs/MESH.md", regexp.MustCompile(`--context`), "it needs two Kubernetes clusters"},
	{"", regexp.MustCompile(`^systemctl `), "plans have no systemd; TestPackage has, with its own copy of such lines"},
}

package admin

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"path"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"countersign.io/countersign/api"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/clitest/clidoc"
	"countersign.io/countersign/store/featurelevel"
)

func TestRecordOfFlags(t *testing.T) {
	clidoc.CheckRecord(t, "testdata/flags.txt", clidoc.RecordFlags(newRoot), docFlags)
}

const legendOfRuns = `TestRecordOfRuns runs each command against a member whose every text and name is "abc", and whose every answer has a
warning. That member does not find the name "ab". A line has the exit code, the calls (! marks a strict one), and what
the command asked, resolved or confirmed on standard error. For -o json it has the document's fields.`

func TestRecordOfRuns(t *testing.T) {
	parts := []string{legendOfRuns}
	m := startRecordedMember(t)
	for _, c := range clidoc.Leaves(newRoot()) {
		asksMember := c.Flag("socket") != nil && c.Flag("output") != nil
		examinesMachine := c.Name() == "check"
		if asksMember && !examinesMachine && !slices.Contains(notWalked, pathOf(c)) {
			parts = append(parts, m.record(t, c))
		}
	}
	clidoc.CheckRecord(t, "testdata/runs.txt", strings.Join(parts, "\n\n")+"\n", docFlags)
}

// recordedMember notes the calls that it answers.
type recordedMember struct {
	mu    sync.Mutex
	calls []string
}

func startRecordedMember(t *testing.T) *recordedMember {
	m := &recordedMember{}
	serveMember(t, func(ctx context.Context, method string, req, answer proto.Message) error {
		m.mu.Lock()
		defer m.mu.Unlock()

		call := path.Base(method)
		if strings.Contains(method, ".Preview/") {
			call = "Preview." + call
		}
		if slices.Contains(metadata.ValueFromIncomingContext(ctx, api.EffectsKey), api.EffectsStrict) {
			call += "!"
		}
		m.calls = append(m.calls, call)

		for _, name := range []protoreflect.Name{"name", "id"} {
			f := req.ProtoReflect().Descriptor().Fields().ByName(name)
			if f != nil && req.ProtoReflect().Get(f).String() == "ab" {
				return status.Error(codes.NotFound, "not found: ab")
			}
		}

		populate(answer.ProtoReflect(), "abc")
		fields := answer.ProtoReflect().Descriptor().Fields()
		for _, name := range []protoreflect.Name{"refusal", "login"} { // they would make the command fail
			if f := fields.ByName(name); f != nil {
				answer.ProtoReflect().Clear(f)
			}
		}
		if path.Base(method) == "ClusterStatus" {
			answer.ProtoReflect().Set(fields.ByName("level"), protoreflect.ValueOfUint32(featurelevel.Oldest))
		}
		return nil
	})
	return m
}

// record runs a command in each of the ways that its flags and arguments allow.
func (m *recordedMember) record(t *testing.T, c *cobra.Command) string {
	lineFor := func(name, format string) []string {
		if pathOf(c) == "acme client delete" {
			name += "_1" // the part before it names the account
		}
		args := walkArgs(c, name, format)
		if i := slices.Index(args, "--confirm"); i >= 0 {
			args[i+1] = name
		}
		return args
	}
	plain := lineFor("abc", "table")
	with := func(flags ...string) []string { return slices.Concat(plain, flags) }

	lines := []string{c.CommandPath()}
	add := func(label, outcome string) { lines = append(lines, "  "+label+": "+outcome) }
	add("plain", m.run(t, "", plain))
	add("-o json", m.run(t, "", lineFor("abc", "json")))

	short := lineFor("ab", "table")
	if strings.Contains(c.Use, " [") && c.ValidateArgs([]string{"ab"}) == nil {
		short = append(short, "ab")
	}
	if !slices.Equal(short, plain) {
		add("with the name ab", m.run(t, "", short))
	}
	if c.Flag("ignore") != nil {
		add("--ignore ab", m.run(t, "", with("--ignore", "ab")))
	}
	if c.Flag("dry-run") != nil {
		add("--dry-run", m.run(t, "", with("--dry-run")))
	}
	if c.Flag("strict") != nil {
		add("--strict", m.run(t, "", with("--strict")))
	}
	if c.Flag("dry-run") != nil && c.Flag("strict") != nil {
		add("--dry-run --strict", m.run(t, "", with("--dry-run", "--strict")))
	}

	if i := slices.Index(plain, "--confirm"); i >= 0 {
		asking := slices.Delete(slices.Clone(plain), i, i+2)
		add("typing abc", m.run(t, "abc\n", asking))
		add("typing yes", m.run(t, "yes\n", asking))
		add("--dry-run without --confirm", m.run(t, "", append(asking, "--dry-run")))
		add("--confirm ''", m.run(t, "abc\n", with("--confirm", "")))
		add("--confirm other --dry-run", m.run(t, "", with("--confirm", "other", "--dry-run")))
	}
	return strings.Join(lines, "\n")
}

// toldLine matches prompts, resolved names and confirmations. Errors, warnings and notes begin in lower case.
var toldLine = regexp.MustCompile(`(?m)^[A-Z].*`)

// days matches the age of the member's times, which are all in 1970.
var days = regexp.MustCompile(`\d+ days`)

// run describes one run of a command. Its standard input has typed, or else a secret's value.
func (m *recordedMember) run(t *testing.T, typed string, args []string) string {
	m.mu.Lock()
	m.calls = nil
	m.mu.Unlock()

	if typed == "" {
		typed = "value"
	}
	code, out, errOut := runWithInput(t, args, typed)

	m.mu.Lock()
	defer m.mu.Unlock()
	words := append([]string{fmt.Sprint(code)}, slices.Compact(m.calls)...)
	for _, line := range toldLine.FindAllString(errOut, -1) {
		words = append(words, fmt.Sprintf("%q", days.ReplaceAllString(strings.TrimSpace(line), "N days")))
	}
	var document map[string]any
	if code == cli.ExitOK && json.Unmarshal([]byte(out), &document) == nil {
		words = append(words, "{"+strings.Join(slices.Sorted(maps.Keys(document)), " ")+"}")
	}
	return strings.Join(words, " ")
}

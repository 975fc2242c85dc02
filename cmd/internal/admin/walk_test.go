package admin

import (
	"context"
	"encoding/json"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"unicode"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/dynamicpb"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/clitest/clidoc"
)

// oddName would clear the screen, reverse the text and forge a line.
const oddName = "a\x1b[2J\u009b\u202eb\r\nFORGED"

// anyMember answers every call with one message. text fills its texts, and gives each list one element; without it the
// message is empty. If refusal is set, the call fails instead.
func anyMember(t *testing.T, text, refusal string) {
	t.Helper()
	observedMember(t, text, refusal, func(string, proto.Message) {})
}

// observedMember is anyMember, and shows each request to see before it answers.
func observedMember(t *testing.T, text, refusal string, see func(method string, req proto.Message)) {
	t.Helper()
	serveMember(t, func(_ context.Context, method string, req, answer proto.Message) error {
		see(method, req)
		if refusal != "" {
			return status.Error(codes.NotFound, refusal)
		}
		populate(answer.ProtoReflect(), text)
		return nil
	})
}

// serveMember serves every method on the admin socket. fill sets the fields of the one answer, or fails the call.
func serveMember(t *testing.T, fill func(ctx context.Context, method string, req, answer proto.Message) error) {
	t.Helper()
	s := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		name, _ := grpc.MethodFromServerStream(stream)
		method, err := protoregistry.GlobalFiles.FindDescriptorByName(
			protoreflect.FullName(strings.ReplaceAll(name[1:], "/", ".")))
		if err != nil {
			return err
		}
		req := dynamicpb.NewMessage(method.(protoreflect.MethodDescriptor).Input())
		if err := stream.RecvMsg(req); err != nil {
			return err
		}
		answer := dynamicpb.NewMessage(method.(protoreflect.MethodDescriptor).Output())
		if err := fill(stream.Context(), name, req, answer); err != nil {
			return err
		}
		return stream.SendMsg(answer)
	}))
	socket := filepath.Join(t.TempDir(), "s")
	l, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	go s.Serve(l)
	t.Cleanup(s.Stop)
	t.Setenv("COUNTERSIGN_ADMIN_SOCKET", socket)
}

func populate(m protoreflect.Message, text string) {
	for i := range m.Descriptor().Fields().Len() {
		f := m.Descriptor().Fields().Get(i)
		isText := f.Kind() == protoreflect.StringKind && text != ""
		switch {
		case f.IsMap(), strings.HasPrefix(string(f.Name()), "next"), f.IsList() && text == "":
		case f.IsList() && f.Message() != nil:
			populate(m.Mutable(f).List().AppendMutable().Message(), text)
		case f.IsList() && isText:
			m.Mutable(f).List().Append(protoreflect.ValueOfString(text))
		case f.Message() != nil:
			populate(m.Mutable(f).Message(), text)
		case isText:
			m.Set(f, protoreflect.ValueOfString(text))
		}
	}
}

// notWalked lists the commands that need more than a member's answer: files, or a process that stays.
var notWalked = []string{
	"audit verify", "backup inspect", "backup rehearse", "backup restore", "backup save", "bundle set",
	"cluster recover", "console", "controller run", "database add", "federation accept", "federation invite",
	"intention simulate", "migrate spire start", "secret import", "x509 mint",
	"apply", "diff", "debug", "kube join", "kube leave", "controller webhook", "backup key set",
}

// neededFlags are those without which a command does not ask the member.
var neededFlags = map[string]string{
	"bundle change": "--ignore a", "check": "-c server.yaml", "database delete": "--confirm a",
	"federation create": "--url https://a.test", "federation update": "--url https://a.test",
	"intention check": "--from a --to b", "intention create": "--from a --to b --allow",
	"intention explain": "--from a --to b", "intention update": "--from a --to b --allow",
	"secret destroy": "--confirm a", "token create": "--agent", "transit delete": "--confirm a",
	"search": "a", "server log-level": "", "jwt mint": "--id spiffe://a/b --audience a",
	"secret policy set": "--id spiffe://a/b --can read", "secret policy delete": "--id spiffe://a/b",
	"secret policy check": "--id spiffe://a/b", "transit update": "--min-version 1",
	"database update": "--ttl 2h", "acme account create": "--id spiffe://a/b --dns a.test",
	"acme account update": "--ttl 2h", "audit acknowledge": "--log 1 --reason a",
	"role bind": "--idp a --group a --role reader", "kube update": "--audience a",
	"intention generate": "--to spiffe://a/b", "secret rollback": "--version 1 --ttl 1h",
}

// walk runs every command that asks a member, with name for each of its arguments.
func walk(t *testing.T, name, format string, check func(path string, code int, out, errOut string)) {
	t.Chdir(t.TempDir())
	dir, _ := os.Getwd()
	config := "version: 1\ntrust_domain: a.test\nname: a\ndata_dir: " + dir + "/d\nadmin_socket: " + dir + "/s\n"
	if err := os.WriteFile("server.yaml", []byte(config), 0o600); err != nil {
		t.Fatal(err)
	}
	n := 0
	for _, c := range clidoc.Leaves(newRoot()) {
		path := strings.TrimPrefix(c.CommandPath(), "countersign ")
		if c.Flag("socket") == nil || c.Flag("output") == nil || slices.Contains(notWalked, path) {
			continue
		}
		code, out, errOut := runAlone(t, walkArgs(c, name, format))
		check(path, code, out, errOut)
		n++
	}
	if n < 70 {
		t.Errorf("walked only %d commands", n)
	}
}

func walkArgs(c *cobra.Command, name, format string) []string {
	args := strings.Fields(pathOf(c) + " -o " + format + " " + neededFlags[pathOf(c)])
	if use := strings.Fields(c.Use); len(use) > 1 && unicode.IsUpper(rune(use[1][0])) {
		args = append(args, name)
	}
	return args
}

// runAlone runs a command without the other groups, whose preparation would take most of the time.
func runAlone(t *testing.T, args []string) (code int, out, errOut string) {
	return runWithInput(t, args, "value")
}

// runWithInput is runAlone with the given standard input.
func runWithInput(t *testing.T, args []string, input string) (code int, out, errOut string) {
	var o, e strings.Builder
	root, free := clidoc.Temporary(newRoot)
	defer free()
	for _, group := range slices.Clone(root.Commands()) {
		if group.Name() != args[0] && args[0] != "help" {
			root.RemoveCommand(group)
		}
	}
	root.SetContext(t.Context())
	root.SetIn(strings.NewReader(input))
	code = cli.Execute(root, args, &o, &e)
	return code, o.String(), e.String()
}

func TestEveryCommandPrintsEmptyLists(t *testing.T) {
	anyMember(t, "", "")
	lists := regexp.MustCompile(`(list|members|leases|versions|traffic|search)$`)
	walk(t, "a", "json", func(path string, code int, out, errOut string) {
		if code == cli.ExitUsage {
			t.Errorf("%s: add to neededFlags: %s", path, errOut)
		}
		if out != "" && !json.Valid([]byte(out)) || strings.Contains(out, "null") ||
			lists.MatchString(path) && !strings.Contains(out, "[]") && !strings.Contains(out, "false") {
			t.Errorf("%s: %s%s", path, out, errOut)
		}
	})
}

func TestEveryCommandIsHarmless(t *testing.T) {
	seen := 0
	harmless := func(path string, _ int, out, errOut string) {
		all := out + errOut
		if strings.ContainsFunc(all, func(r rune) bool { return r != '\n' && !unicode.IsPrint(r) }) ||
			strings.Contains(all, "\nFORGED") {
			t.Errorf("%s: %q", path, all)
		}
		if strings.Contains(all, "FORGED") {
			seen++
		}
	}
	anyMember(t, oddName, "")
	walk(t, "a", "wide", harmless)
	anyMember(t, "", "no other\nFORGED "+oddName)
	walk(t, oddName, "table", harmless)
	if seen < 120 {
		t.Errorf("only %d commands printed the name", seen)
	}
}

package console

import (
	"context"
	"fmt"
	"io"
	"net/url"
	"os"
	"os/exec"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/net/html"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

// scriptedAPI answers every call by one function. A stream has one message.
type scriptedAPI func(method string, req, res proto.Message) error

func (f scriptedAPI) Invoke(_ context.Context, method string, req, res any, _ ...grpc.CallOption) error {
	return f(path.Base(method), req.(proto.Message), res.(proto.Message))
}

func (f scriptedAPI) NewStream(_ context.Context, _ *grpc.StreamDesc, method string,
	_ ...grpc.CallOption) (grpc.ClientStream, error) {
	return &scriptedStream{api: f, method: path.Base(method)}, nil
}

type scriptedStream struct {
	grpc.ClientStream
	api    scriptedAPI
	method string
	req    proto.Message
	done   bool
}

func (s *scriptedStream) SendMsg(m any) error { s.req = m.(proto.Message); return nil }
func (s *scriptedStream) CloseSend() error    { return nil }
func (s *scriptedStream) RecvMsg(m any) error {
	if s.done {
		return io.EOF
	}
	s.done = true
	return s.api(s.method, s.req, m.(proto.Message))
}

// fillAll sets every field, also those that the API gains later. edit may replace a text by its field's name.
func fillAll(m protoreflect.Message, text string, flags bool, edit map[protoreflect.Name]string) {
	for i := range m.Descriptor().Fields().Len() {
		f := m.Descriptor().Fields().Get(i)
		value := func(v protoreflect.Value) protoreflect.Value {
			switch f.Kind() {
			case protoreflect.StringKind:
				if s, ok := edit[f.Name()]; ok {
					return protoreflect.ValueOfString(s)
				}
				return protoreflect.ValueOfString(text)
			case protoreflect.BoolKind:
				return protoreflect.ValueOfBool(flags)
			case protoreflect.Uint32Kind:
				return protoreflect.ValueOfUint32(2)
			case protoreflect.Uint64Kind:
				return protoreflect.ValueOfUint64(2)
			case protoreflect.Int64Kind:
				return protoreflect.ValueOfInt64(4e9) // as a time, it has not come yet
			case protoreflect.MessageKind:
				fillAll(v.Message(), text, flags, edit)
			}
			return v
		}
		switch {
		case f.IsMap():
			m.Mutable(f).Map().Set(protoreflect.ValueOfString(text).MapKey(), protoreflect.ValueOfString(text))
		case f.IsList():
			list := m.Mutable(f).List()
			list.Append(value(list.NewElement()))
		default:
			m.Set(f, value(m.NewField(f)))
		}
	}
}

// A shownPage is the form and the parts of a page, as a browser reads them.
type shownPage struct {
	raw  string
	root *html.Node
}

// pageViewer returns a function that renders a page by its relative address.
func pageViewer(t *testing.T) func(api scriptedAPI, address string) shownPage {
	templates, err := parseTemplates(time.Now)
	if err != nil {
		t.Fatal(err)
	}
	c := &Console{templates: templates}
	return func(api scriptedAPI, address string) (out shownPage) {
		t.Helper()
		u, _ := url.Parse(address)
		all := otherPages()
		p := all[slices.IndexFunc(all, func(p page) bool { return p.path == u.Path })]
		add := func(name string, data any) {
			body, err := c.render(name, data)
			if err != nil {
				t.Fatalf("%s: %v", address, err)
			}
			out.raw += string(body)
		}
		if p.form != "" {
			add(p.form, u.Query())
		}
		r := request{conn: api, query: u.Query(), check: func(ctx context.Context) (*adminv1.ExamineResponse, error) {
			return adminv1.NewCheckupClient(api).Examine(ctx, &adminv1.ExamineRequest{})
		}}
		for _, part := range p.parts {
			if data, err := part.load(t.Context(), r); err != nil {
				add("failure", explain(err))
			} else {
				add(part.name, data)
			}
		}
		out.root, _ = html.Parse(strings.NewReader(out.raw))
		return out
	}
}

func nodeAttr(n *html.Node, key string) string {
	for _, a := range n.Attr {
		if a.Key == key {
			return a.Val
		}
	}
	return ""
}

func nodeText(n *html.Node) (s string) {
	for d := range n.Descendants() {
		if d.Type == html.TextNode {
			s += d.Data
		}
	}
	return s
}

func (p shownPage) text() string { return strings.Join(strings.Fields(nodeText(p.root)), " ") }

func (p shownPage) with(key, value string) (out []*html.Node) {
	for n := range p.root.Descendants() {
		if slices.Contains(strings.Fields(nodeAttr(n, key)), value) {
			out = append(out, n)
		}
	}
	return out
}

// hostileName has markup, a right-to-left override, a terminal escape, shell syntax and the dash of a flag.
const hostileName = "-x\"'><evil evil=1>\u202e\u2067\x1b[2J\r$(echo ran)`echo ran`;&{{.}}"

// pagesAbout returns the address of every page, with the name in each of its text parameters.
func pagesAbout(name string) (all []string) {
	for _, p := range otherPages() {
		var pairs []string
		const keys = "id name path from to who on action outcome after skip policies pod selector"
		for _, key := range strings.Fields(keys) {
			pairs = append(pairs, key, name)
		}
		all = append(all, link(p.path, append(pairs, "time", "2027-01-31T12:00:00Z")...))
	}
	return append(all, "services", "services?show=rules",
		link("rules", "from", "spiffe://a/b", "to", "spiffe://a/c", "port", "80", "method", "GET", "path", name))
}

// filledAPIs give every answer with the name in all of its texts, and so that each branch of the templates is taken.
func filledAPIs(name string) (all []scriptedAPI) {
	for i, edit := range []map[protoreflect.Name]string{
		nil, {"verdict": "denied", "rule": ""}, {"verdict": "denied", "peer": "", "action": "deny"},
	} {
		all = append(all, func(_ string, _, res proto.Message) error {
			fillAll(res.ProtoReflect(), name, i == 0, edit)
			return nil
		})
	}
	return all
}

func TestPagesKeepHostileNamesAsText(t *testing.T) {
	view := pageViewer(t)
	failing := func(string, proto.Message, proto.Message) error { return status.Error(codes.NotFound, hostileName) }
	for i, api := range append(filledAPIs(hostileName), failing) {
		for _, address := range pagesAbout(hostileName) {
			p := view(api, address)
			if strings.ContainsAny(p.raw+p.text(), "\u202e\u2067\x1b\r") || strings.Contains(p.raw, "ZgotmplZ") {
				t.Errorf("%s has a hidden character or a refused value: %q", address, p.raw)
			}
			if i > 0 && !strings.Contains(p.text(), `><evil evil=1>\u202e\u2067\u001b[2J`) {
				t.Errorf("%s does not show the name: %s", address, p.text())
			}
			for n := range p.root.Descendants() {
				if n.Data == "evil" || nodeAttr(n, "evil") != "" || nodeAttr(n, "style") != "" {
					t.Errorf("%s has the element %s %v", address, n.Data, n.Attr)
				}
				to, _, _ := strings.Cut(nodeAttr(n, "href"), "?")
				if to != "" && to != "overview" && to != "search" &&
					!slices.ContainsFunc(otherPages(), func(p page) bool { return p.path == to }) {
					t.Errorf("%s links to %q", address, to)
				}
			}
		}
	}
}

// The calls are listed here, so that one which changes something or returns a value cannot join them unseen.
func TestPagesMakeFewCallsThatOnlyRead(t *testing.T) {
	allowed := strings.Fields(`DescribeIdentity ListEvents ListEntries GetEntry ListAgents GetAgent ListFederations
		ListIntentions GetIntention IntentionStatus ExplainIntention ListTraffic ListMesh ListACMEAccounts
		ListSecrets ShowSecret ListSecretPolicies CheckSecretAccess ListSecretUses
		CountHolders ListWorkloads ExplainEntries ListRevocations ListScopes ListRoleBindings Examine Search`)
	view, used := pageViewer(t), map[string]bool{}
	for _, address := range pagesAbout("a/b/c") {
		calls := 0
		view(func(method string, _, res proto.Message) error {
			calls, used[method] = calls+1, true
			if !slices.Contains(allowed, method) {
				t.Errorf("%s calls %s", address, method)
			}
			for range 3 { // rows
				fillAll(res.ProtoReflect(), "a/b/c", false, map[protoreflect.Name]string{"next_page_token": ""})
			}
			if found, ok := res.(*adminv1.SearchResponse); ok {
				found.Groups[0].Kind = "service"
			}
			return nil
		}, address)
		if calls > 5 {
			t.Errorf("%s makes %d calls", address, calls)
		}
	}
	if len(used) != len(allowed) {
		t.Errorf("the pages call only %v", used)
	}
}

// A shell splits each command, and docs/reference/commands.md, which a test keeps equal to the program, must have its
// flags.
func TestPagesNameRealCommands(t *testing.T) {
	if _, err := exec.LookPath("bash"); err != nil {
		t.Skip(err)
	}
	manual, err := os.ReadFile("../../docs/reference/commands.md")
	if err != nil {
		t.Fatal(err)
	}
	view := pageViewer(t)
	var lines []string
	for _, api := range filledAPIs(hostileName) {
		for _, address := range pagesAbout(hostileName) {
			commands := view(api, address).with("class", "command")
			if len(commands) == 0 {
				t.Errorf("%s names no command", address)
			}
			for _, n := range commands {
				lines = append(lines, nodeText(n))
			}
		}
	}
	slices.Sort(lines)
	lines = slices.Compact(lines)
	script := `countersign() { printf '%s\0' "$@"; echo; }` + "\n" + strings.Join(lines, "\n")
	out, err := exec.Command("bash", "-ec", script).Output()
	calls := strings.Split(strings.TrimSuffix(string(out), "\x00\n"), "\x00\n")
	if err != nil || len(calls) != len(lines) || len(lines) < 25 {
		t.Fatalf("%d commands became %d: %v", len(lines), len(calls), err)
	}
	sections := strings.Split(string(manual), "\n### ")
	shared := sections[slices.IndexFunc(sections, func(s string) bool { return strings.HasPrefix(s, "Flags that") })]
	common, optional, _ := strings.Cut(shared, "if its usage line names them")
	for i, call := range calls {
		args, section := strings.Split(call, "\x00"), ""
		for n := 1; n <= len(args) && section == ""; n++ {
			head := "countersign " + strings.Join(args[:n], " ") + "\n"
			if at := slices.IndexFunc(sections, func(s string) bool { return strings.HasPrefix(s, head) }); at >= 0 {
				section, args = sections[at], args[n:]
			}
		}
		if section == "" {
			t.Errorf("%s: there is no such command", lines[i])
		}
		if strings.Contains(lines[i], "evil") && !strings.Contains(call, hostileName) {
			t.Errorf("%s: the shell changed the name: %q", lines[i], args)
		}
		names := 0
		for ; len(args) > 0 && args[0] != "--"; args = args[1:] {
			flag, _, hasValue := strings.Cut(args[0], "=")
			if !strings.HasPrefix(flag, "-") {
				names++
				continue
			}
			known := section + common
			if strings.Contains(section, "["+flag) {
				known += optional
			}
			row := regexp.MustCompile("(?m)^- (?:`[^`]+`, )*`(?:-., )?" + regexp.QuoteMeta(flag) +
				"(?:, --[a-z-]+)?( [^`]+)?`").FindStringSubmatch(known)
			if row == nil {
				t.Errorf("%s: there is no flag %q", lines[i], flag)
			} else if row[1] != "" && !hasValue {
				args = args[1:]
			}
		}
		takesName := regexp.MustCompile(`\A.*\n\n    countersign[a-z ]+ [A-Z]`).MatchString(section)
		if names += max(0, len(args)-1); names > 1 || takesName != (names == 1) {
			t.Errorf("%s has %d arguments", lines[i], names)
		}
	}
}

func TestEmptyPagesSayHowToBegin(t *testing.T) {
	view := pageViewer(t)
	for address, want := range map[string]string{
		"agents": "token create", "entries": "entry create", "rules": "intention create", "secrets": "secret put",
		"services": "mesh status", "federation": "federation invite", "identity?id=/a": "entry create",
		"acme": "acme account create", "audit": "audit query", "services?show=rules": "intention create",
	} {
		p := view(func(string, proto.Message, proto.Message) error { return nil }, address)
		if len(p.with("class", "empty")) == 0 || !strings.Contains(p.text(), "countersign "+want) {
			t.Errorf("%s: %s", address, p.text())
		}
	}
}

func TestOnlyTheUnfilteredLogLeavesOutReads(t *testing.T) {
	view := pageViewer(t)
	for address, want := range map[string]bool{
		"audit": true, "audit?since=2h": true,
		"audit?who=a": false, "audit?on=a": false, "audit?action=admin.": false, "audit?outcome=ok": false,
	} {
		got := view(func(_ string, req, _ proto.Message) error {
			if req, ok := req.(*adminv1.ListEventsRequest); ok && req.WithoutReads != want {
				t.Errorf("%s asks for %v", address, req)
			}
			return nil
		}, address).text()
		if strings.Contains(got, "are left out") != want {
			t.Errorf("%s: %s", address, got)
		}
	}
}

func TestPagesRefuseBadQueries(t *testing.T) {
	view := pageViewer(t)
	for address, want := range map[string]string{
		"identity": `lacks the parameter "id"`, "agent": `lacks the parameter "id"`,
		"entry": `lacks the parameter "id"`, "rule": `lacks the parameter "id"`,
		"secret":             `lacks the parameter "name"`,
		"audit?since=monday": "how long ago", "services?since=-1h": "must be a positive duration",
		"rules?from=spiffe://a/b&to=spiffe://a/c&port=65536": "from 1 to 65535",
	} {
		got := view(func(string, proto.Message, proto.Message) error { return nil }, address).text()
		if !strings.Contains(got, "not valid") || !strings.Contains(got, want) {
			t.Errorf("%s: %s", address, got)
		}
	}
}

// followPages returns the rows of all pages, by their "next" links.
func followPages(t *testing.T, api scriptedAPI, address string, most int) (rows []string) {
	view := pageViewer(t)
	for pages := 0; ; pages++ {
		p, before := view(api, address), len(rows)
		for n := range p.root.Descendants() {
			if n.Data == "tr" && n.Parent.Data == "tbody" && nodeAttr(n.Parent.Parent, "class") != "stack health" {
				rows = append(rows, strings.Join(strings.Fields(nodeText(n)), " "))
			}
		}
		if len(rows)-before > most || pages > 20 || strings.Contains(p.text(), "First page") != (pages > 0) {
			t.Fatalf("page %d, %s, has %d rows: %s", pages, address, len(rows)-before, p.text())
		}
		next := p.with("rel", "next")
		if len(next) == 0 {
			return rows
		}
		address = nodeAttr(next[0], "href")
	}
}

func serviceID(i int) string { return fmt.Sprintf("spiffe://a.test/s%04d", i) }

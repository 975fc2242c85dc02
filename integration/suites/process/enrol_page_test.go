//go:build integration

package process

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"google.golang.org/protobuf/encoding/protojson"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// enrolPage is a cluster in which the page's steps have given the examples their role.
type enrolPage struct {
	world    *harness.World
	home     string // of the examples' user
	ownAgent string // the ID of the agent that the examples use
	places   []string
}

const enrolMembers = "ca-1.example.org:8443,ca-2.example.org:8443,ca-3.example.org:8443"

func newEnrolPage(t *testing.T) *enrolPage {
	w := harness.WorldOf(t, 3, "")
	agent := w.Agent()
	p := &enrolPage{world: w, home: filepath.Join(w.Dir, "home")}
	var members []string
	for _, m := range w.Members {
		members = append(members, m.Address)
	}
	p.places = []string{
		enrolMembers, strings.Join(members, ","), "example.org", harness.TrustDomain, "unix:user:enrol",
		"unix:user:root", "/run/countersign/agent.sock", agent.Socket, "bin/enrol", filepath.Join(p.home, "enrol"),
	}

	// The stand-in for ssh leaves the token for the test, which starts the agent. The wrapper of countersign can wait
	// at a gate.
	for name, script := range map[string]string{
		"enrol.py":   harness.TextOf(t, "../examples/enrol/enrol.py"),
		"deliver.sh": harness.TextOf(t, "../examples/enrol/deliver.sh"),
		"ssh":        "#!/bin/sh\ncat >>\"$1.tokens\"\nif [ -e \"$1.then\" ]; then . \"./$1.then\"; fi\n",
		"countersign": "#!/bin/sh\nif [ \"$2\" = revoke ] && [ -p before-revoke ]; then cat before-revoke; fi\n" +
			"exec " + filepath.Join(harness.Bin, "countersign") + " \"$@\"\n",
	} {
		err := errors.Join(os.MkdirAll(p.home, 0o700), os.WriteFile(filepath.Join(p.home, name), []byte(script), 0o700))
		if err != nil {
			t.Fatalf("writing %s: %v", name, err)
		}
	}

	e := &enrolment{enrolPage: p, World: w}
	onMember := "export COUNTERSIGN_ADMIN_SOCKET=" + w.Members[0].Socket + "\n"
	p.ownAgent = strings.TrimPrefix(w.OnlyAgent()[3], "agent:id:")
	e.start(onMember + e.line("countersign agent list")).succeeds()
	e.start(onMember + e.line("countersign entry create", "AGENT-ID", p.ownAgent)).succeeds()
	checkout, err := filepath.Abs("..")
	if err != nil {
		t.Fatalf("finding the checkout: %v", err)
	}
	e.start("cd " + checkout + "\n" + e.line("go build")).succeeds()

	p.fillFirstPage(t)
	return p
}

// fillFirstPage creates so many entries that those of the examples are on the second page.
func (p *enrolPage) fillFirstPage(t *testing.T) {
	admin, done, err := p.world.Members[0].AdminConn()
	if err != nil {
		t.Fatalf("connecting to a member: %v", err)
	}
	defer done()

	var all sync.WaitGroup
	for i := range 20 {
		all.Go(func() {
			for j := range 25 {
				name := fmt.Sprintf("other-%d-%d", i, j)
				_, err := admin.CreateEntry(p.world.Ctx, &adminv1.Entry{
					SpiffeId:  "spiffe://" + harness.TrustDomain + "/" + name,
					Selectors: []string{"agent:label:role:" + name, "unix:uid:1"},
				})
				if err != nil {
					t.Errorf("creating the entry %s: %v", name, err)
				}
			}
		})
	}
	all.Wait()
}

// enrolment is one machine's dealings with one of the examples.
type enrolment struct {
	*enrolPage
	*harness.World
	python  bool
	machine string
	service *enrolRequest  // of the Go example, once it runs
	taken   map[string]int // how many of a machine's tokens nextToken has returned
}

func (p *enrolPage) enrolment(t *testing.T, language, name string) *enrolment {
	w := *p.world
	w.T = t
	return &enrolment{
		enrolPage: p, World: &w, python: language == "python", machine: language + "-" + name, taken: map[string]int{},
	}
}

// line returns the page's command line that contains some words, with its placeholders replaced.
func (e *enrolment) line(words string, places ...string) string {
	e.T.Helper()
	for _, l := range harness.ManualLines(e.T) {
		if l.Page == automatePage && strings.Contains(l.Text, words) {
			return strings.NewReplacer(slices.Concat(places, e.places)...).Replace(l.Text)
		}
	}
	e.T.Fatalf("the page has no line with %q", words)
	return ""
}

// asProgram returns a script that runs a line in the environment that the page gives the examples.
func (e *enrolment) asProgram(line string) string {
	return e.line("export COUNTERSIGN_MEMBER") + "\n" + e.line("export SPIFFE_ENDPOINT_SOCKET") + "\nexec " + line
}

// enrolRequest is a command that the test has started.
type enrolRequest struct {
	e       *enrolment
	command *cluster.Process
	out     *harness.LockedBuffer
	// The example that does the work, which for Go is the service and not the command.
	program *cluster.Process
	log     *harness.LockedBuffer
}

func (e *enrolment) start(script string) *enrolRequest {
	e.T.Helper()
	out := new(harness.LockedBuffer)
	p, err := e.Start("shell", []string{"PATH=" + e.home + ":" + os.Getenv("PATH")}, out,
		"bash", "-ec", "cd "+e.home+"\n"+script)
	if err != nil {
		e.T.Fatalf("starting %s: %v", script, err)
	}
	e.T.Cleanup(func() {
		p.Kill()
		if e.T.Failed() {
			e.T.Logf("%s\n%s", script, out)
		}
	})
	harness.NoteRun(e.T, script)
	return &enrolRequest{e: e, command: p, out: out, program: p, log: out}
}

func (e *enrolment) enrol(seconds int) *enrolRequest {
	if e.python {
		return e.start(e.asProgram(e.line("enrol.py enrol", "web-1", e.machine, "120", fmt.Sprint(seconds))))
	}

	if e.service == nil {
		e.service = e.start(e.asProgram(e.line("./enrol --deliver", "2m", fmt.Sprint(seconds, "s"))))
		e.Eventually("the service listens", func() error {
			if log := e.service.log.String(); !strings.Contains(log, "listening on") {
				return errors.New(log)
			}
			return nil
		})
	}
	r := e.start(e.line("-X PUT", "web-1", e.machine))
	r.program, r.log = e.service.program, e.service.log
	return r
}

func (e *enrolment) retire(id string) *enrolRequest {
	if e.python {
		return e.start(e.asProgram(e.line("enrol.py retire", "AGENT-ID", id)))
	}
	return e.start(e.line("-X DELETE", "AGENT-ID", id))
}

func (r *enrolRequest) output() string {
	r.e.T.Helper()
	select {
	case <-r.command.Done():
	case <-r.e.Ctx.Done():
		r.e.T.Fatalf("the command has not ended: %s", r.out)
	}
	return strings.TrimSpace(r.out.String())
}

func (r *enrolRequest) succeeds() {
	r.e.T.Helper()
	out := r.output()
	if r.command.Code() != 0 {
		r.e.T.Fatalf("got exit code %d, want 0: %s", r.command.Code(), out)
	}
}

func (r *enrolRequest) says(want string) {
	r.e.T.Helper()
	if out := r.output(); !strings.Contains(out, want) {
		r.e.T.Errorf("got %q, want %q", out, want)
	}
}

// agent returns the ID in the answer, which is the last line.
func (r *enrolRequest) agent() string {
	r.e.T.Helper()
	r.succeeds()
	out := r.output()
	var answer struct{ Agent string }
	if err := json.Unmarshal([]byte(out[strings.LastIndex(out, "\n")+1:]), &answer); err != nil || answer.Agent == "" {
		r.e.T.Fatalf("got %q, want an agent's ID", out)
	}
	return answer.Agent
}

// paused keeps the example from acting on its timeout, however long the step takes on this machine.
func (r *enrolRequest) paused(step func()) {
	r.program.Signal(syscall.SIGSTOP)
	defer r.program.Signal(syscall.SIGCONT)
	step()
}

// afterDelivery gives the stand-in for ssh a command to run once it has the token.
func (e *enrolment) afterDelivery(command string) {
	harness.WriteFile(e.T, filepath.Join(e.home, e.machine+".then"), []byte(command+"\n"))
}

func (e *enrolment) nextToken() (token string) {
	e.T.Helper()
	e.Eventually("a token is delivered", func() error {
		data, err := os.ReadFile(filepath.Join(e.home, e.machine+".tokens"))
		lines := strings.Split(string(data), "\n")
		if whole := len(lines) - 1; whole <= e.taken[e.machine] {
			return errors.Join(fmt.Errorf("got only %d", whole), err)
		}
		token = lines[e.taken[e.machine]]
		return nil
	})
	e.taken[e.machine]++
	return token
}

// join starts an agent with a token, and waits until it is ready.
func (e *enrolment) join(token string) *cluster.Agent {
	e.T.Helper()
	a, err := e.StartAgentWith(e.Ctx, token)
	if err != nil {
		e.T.Fatalf("starting the agent of %s: %v", e.machine, err)
	}
	e.T.Cleanup(a.Stop)
	return a
}

func (e *enrolment) systemID() string {
	return "spiffe://" + harness.TrustDomain + "/machines/" + e.machine + "/system"
}

func (e *enrolment) createSystemEntry(flags ...string) string {
	return e.CreateEntry(append(flags, "-s", "unix:uid:0", "-s", e.selector(), "--id", e.systemID())...)
}

func (e *enrolment) selector() string { return "agent:label:enrolled-as:" + e.machine }

func (e *enrolment) entries() []string {
	return strings.Fields(e.MustAdmin("entry", "list", "-s", e.selector(), "-o", "name"))
}

func (e *enrolment) agents() []string {
	return strings.Fields(e.MustAdmin("agent", "list", "-s", e.selector(), "-o", "name"))
}

// wantTokens checks the sorted states of the machine's tokens, and which agent the used one has admitted.
func (e *enrolment) wantTokens(agent string, want ...string) {
	e.T.Helper()
	var list adminv1.ListJoinTokensResponse
	if err := protojson.Unmarshal([]byte(e.MustAdmin("token", "list", "-o", "json")), &list); err != nil {
		e.T.Fatalf("reading the list of tokens: %v", err)
	}

	var got []string
	for _, token := range list.Tokens {
		if token.Labels["enrolled-as"] != e.machine {
			continue
		}
		got = append(got, token.State)
		if token.State == "used" && token.Agent != agent {
			e.T.Errorf("the used token has admitted %s, want %s", token.Agent, agent)
		}
	}
	slices.Sort(got)
	if !slices.Equal(got, want) {
		e.T.Errorf("the tokens of %s are %q, want %q", e.machine, got, want)
	}
}

//go:build integration

package process

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

const automatePage = "docs/admin/automate.md"

// These are the seconds that a machine has to use its token.
const patiently, briefly = 600, 5

// TestEnrol runs the two programs of examples/enrol as their page says, against three members and real agents.
func TestEnrol(t *testing.T) {
	harness.Slow(t, "apt:curl", "apt:python3")
	harness.NeedRoot(t) // the examples give root an identity
	harness.TypesManual(t)

	type scenario struct {
		name string
		run  func(*enrolment)
	}
	both := []scenario{
		{"retired", enrolAndRetire}, {"unused", enrolAfterUnusedToken}, {"just-used", enrolAfterUsedToken},
		{"absent", enrolAbsentMachine}, {"differs", enrolWithDifferentEntry}, {"banned", enrolBannedMachine},
		{"replaced", retireReplacedAgent}, {"member-down", enrolWhileMembersFail},
	}
	for language, own := range map[string][]scenario{
		"go":     nil,
		"python": {{"excerpt", runPythonExcerpt}, {"race", enrolWhileRevoking}},
	} {
		t.Run(language, func(t *testing.T) {
			page := newEnrolPage(t)
			for _, s := range slices.Concat(own, both) {
				t.Run(s.name, func(t *testing.T) { s.run(page.enrolment(t, language, s.name)) })
			}
		})
	}
}

func (e *enrolment) excerpt(language string) string {
	_, rest, found := strings.Cut(harness.TextOf(e.T, "../"+automatePage), "```"+language+"\n")
	if !found {
		e.T.Fatalf("%s has no block in %s", automatePage, language)
	}
	block, _, _ := strings.Cut(rest, "```")
	return block
}

func runPythonExcerpt(e *enrolment) {
	harness.WriteFile(e.T, filepath.Join(e.home, "excerpt.py"), []byte(e.excerpt("python")+"print(token)\n"))
	e.join(e.start(e.asProgram("python3 excerpt.py")).output())
}

// enrolAndRetire begins with what a lost answer leaves behind, which is an unused token and an identical entry.
func enrolAndRetire(e *enrolment) {
	e.MustAdmin("token", "create", "--agent", "--label", "enrolled-as="+e.machine)
	existing := e.createSystemEntry()

	request := e.enrol(patiently)
	agent := e.join(e.nextToken())
	id := request.agent()
	e.wantTokens(id, "revoked", "used")
	if got := e.entries(); len(got) != 2 || !slices.Contains(got, existing) {
		e.T.Errorf("the machine has the entries %q, want %s and one more", got, existing)
	}
	e.Serves(agent)

	if again := e.enrol(patiently).agent(); again != id {
		e.T.Errorf("a repeated request returned %s, want %s", again, id)
	}
	e.wantTokens(id, "revoked", "used")

	e.retire(e.ownAgent).says("not enrolled by this program")
	e.retire(e.machine).says("is not the SPIFFE ID of an agent")
	mistyped := e.retire(id[:len(id)-1])
	mistyped.says("agent not found")
	if mistyped.command.Code() == 0 {
		e.T.Error("retiring a mistyped ID exited with 0, want a failure")
	}
	e.retire(id).says(`"retired"`)
	e.retire(id).says("agent not found")
	if agents, entries := e.agents(), e.entries(); len(agents)+len(entries) > 0 {
		e.T.Errorf("a retired machine has the agents %q and the entries %q, want none", agents, entries)
	}
	e.Eventually("the retired machine gets no SVID", func() error {
		if _, err := e.Fetch(agent); err == nil {
			return errors.New("it got one")
		}
		return nil
	})
}

func enrolAfterUnusedToken(e *enrolment) {
	request := e.enrol(briefly)
	e.nextToken()
	second := e.nextToken()
	request.paused(func() { e.join(second) })
	e.wantTokens(request.agent(), "revoked", "used")
}

// enrolAfterUsedToken lets the agent join while the delivery hangs, so the program learns of it only after its timeout.
func enrolAfterUsedToken(e *enrolment) {
	e.afterDelivery("exec sleep 600")
	request := e.enrol(briefly)
	token := e.nextToken()
	request.paused(func() { e.join(token) })
	e.wantTokens(request.agent(), "used")
	if log := request.log.String(); !strings.Contains(log, "delivering the join token") {
		e.T.Errorf("the program logged %q, want a delivery that timed out", log)
	}
}

// enrolWhileRevoking lets the agent join after the script has listed its token as unused.
func enrolWhileRevoking(e *enrolment) {
	gate := filepath.Join(e.home, "before-revoke")
	if err := syscall.Mkfifo(gate, 0o600); err != nil {
		e.T.Fatalf("creating the gate: %v", err)
	}
	defer os.Remove(gate)
	e.afterDelivery("exit 1")

	request := e.enrol(patiently)
	var held *os.File
	e.Eventually("the script is about to revoke", func() (err error) {
		held, err = os.OpenFile(gate, os.O_WRONLY|syscall.O_NONBLOCK, 0)
		return err
	})
	e.join(e.nextToken())
	held.Close()
	e.wantTokens(request.agent(), "used")
}

func enrolAbsentMachine(e *enrolment) {
	e.afterDelivery("exit 255")
	e.enrol(patiently).says("has used none of 3 join tokens")
	e.wantTokens("", "revoked", "revoked", "revoked")
}

func enrolWithDifferentEntry(e *enrolment) {
	existing := e.createSystemEntry("--x509-ttl", "30m")
	before := e.MustAdmin("entry", "show", existing, "-o", "json")

	e.enrol(patiently).says("entry " + existing + " for " + e.systemID() + " already exists with other settings")
	e.wantTokens("")
	if after := e.MustAdmin("entry", "show", existing, "-o", "json"); after != before {
		e.T.Errorf("the entry is now %s, want %s", after, before)
	}
}

func enrolBannedMachine(e *enrolment) {
	request := e.enrol(patiently)
	e.join(e.nextToken())
	id := request.agent()
	e.MustAdmin("agent", "ban", id)

	e.retire(id).says(`"retired"`)
	e.enrol(patiently).says("is banned")
	e.wantTokens(id, "used")
	if got := e.entries(); len(got) > 0 {
		e.T.Errorf("a banned and retired machine has the entries %q, want none", got)
	}

	// An admin readmits the machine. The banned agent stays on record, but no longer counts.
	readmitted := e.join(e.MustAdmin("token", "create", "--agent", "--label", "enrolled-as="+e.machine))
	if got := e.enrol(patiently).agent(); got == id {
		e.T.Errorf("got the banned agent %s, want the new one", got)
	}
	e.Serves(readmitted)
}

func retireReplacedAgent(e *enrolment) {
	request := e.enrol(patiently)
	e.join(e.nextToken())
	old := request.agent()
	replacement := e.join(e.MustAdmin("token", "create", "--agent", "--label", "enrolled-as="+e.machine))

	e.retire(old).says(`"retired"`)
	if agents := e.agents(); len(agents) != 1 || agents[0] == old {
		e.T.Errorf("the machine has the agents %q, want only the replacement of %s", agents, old)
	}
	e.Serves(replacement)
}

// enrolWhileMembersFail kills each member in turn, so the one that the program uses and the leader are among them.
func enrolWhileMembersFail(e *enrolment) {
	base := e.machine
	for _, m := range e.Members {
		e.machine = base + "-" + m.Name
		request := e.enrol(patiently)
		token := e.nextToken()
		m.Kill()

		e.join(token)
		id := request.agent()
		e.wantTokens(id, "used")
		e.retire(id).says(`"retired"`)

		if err := e.RestartMember(e.Ctx, m); err != nil {
			e.T.Fatalf("restarting %s: %v", m.Name, err)
		}
	}
}

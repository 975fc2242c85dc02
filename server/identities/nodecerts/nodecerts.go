// Package nodecerts finds the agents that could not attest by their certificates (x509pop) again, now or soon.
//
// A running agent renews its SVID without its node's certificate, so a bad certificate would show only at the next
// reboot. The files can be renewed without a restart, so each check has the agents read them anew. An answer is the
// agent's own word. It leads to a finding about that agent, and to nothing else.
package nodecerts

import (
	"cmp"
	"context"
	"crypto/x509"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// Together, these stay well below the two seconds in which a member must send its findings to another.
const (
	answerTime = 750 * time.Millisecond
	verifyTime = 500 * time.Millisecond
)

// Answer is what one connected agent has shown.
type Answer struct {
	Agent       string
	Certificate *nodev1.NodeCertificate // nil: the agent has not answered
}

// Checker examines the agents that are connected to one member. The check "settings" reports members whose roots
// differ.
type Checker struct {
	MemberID string
	// Roots are those by which this member attests machines; nil: it has none.
	Roots *x509.CertPool
	// Ask must return the answers that it has when ctx ends.
	Ask   func(ctx context.Context) []Answer
	Agent func(id string) (*identity.Agent, bool)

	mu sync.Mutex
	// accepted holds the valid chains of the last check, by agent. A large fleet takes longer to verify than one check
	// may, so the next check goes on where that one stopped.
	accepted map[string]validChain
}

// Examine adds a warning for each agent whose certificate needs attention, and counts those that it cannot judge.
func (c *Checker) Examine(ctx context.Context, x *checks.Report) {
	asking, cancel := context.WithTimeout(ctx, answerTime)
	defer cancel()
	answers := c.Ask(asking)
	slices.SortFunc(answers, func(a, b Answer) int { return cmp.Compare(a.Agent, b.Agent) })

	verifying, cancel := context.WithTimeout(ctx, verifyTime)
	defer cancel()
	c.mu.Lock()
	defer c.mu.Unlock()
	before := c.accepted
	c.accepted = map[string]validChain{}
	var late []string
	for _, answer := range answers {
		a, ok := c.Agent(answer.Agent)
		switch {
		case !ok: // it has just been evicted
		case answer.Certificate.GetError() != "":
			warn(x, a, cannotAttest+"it cannot load its certificate and key: "+harmless(answer.Certificate.Error),
				"repair the files that the agent's setting attest.x509pop names"+noRestart)
		case before[a.ID].covers(answer.Certificate.GetChain(), x.Now):
			c.accept(x, a, before[a.ID])
		case answer.Certificate == nil, verifying.Err() != nil:
			late = append(late, nameOf(a))
		default:
			c.judge(x, a, answer.Certificate.Chain)
		}
	}
	c.noteUnexamined(x, late, "the time for this check ran out", "check again. If this notice stays, see the "+
		"agent's log, and make sure that it can read its certificate")
}

const (
	cannotAttest = "could not attest again, so its workloads would get no SVIDs after a reboot. The cause is that "
	noRestart    = ". The agent needs no restart"
)

func (c *Checker) judge(x *checks.Report, a *identity.Agent, chain [][]byte) {
	valid, err := verify(chain, c.Roots, x.Now)
	if err != nil {
		warn(x, a, cannotAttest+"member "+c.MemberID+" would reject its certificate: "+harmless(err.Error()),
			"give the machine a valid certificate"+noRestart+". If the machines' CA has a new root, add it to "+
				"x509pop.ca_file on every member instead, and restart the members one at a time")
		return
	}
	c.accept(x, a, valid)
}

// accept remembers a valid chain, and warns if it expires soon or would make the agent another machine.
func (c *Checker) accept(x *checks.Report, a *identity.Agent, valid validChain) {
	c.accepted[a.ID] = valid
	if what, _ := checks.Ending(valid.firstToExpire, x.Now); what != "" {
		todo := "renew the machine's certificate" + noRestart
		if valid.firstToExpire.IsCA {
			todo = "renew that CA certificate. Put an intermediate into the agent's attest.x509pop.cert_file. Put a " +
				"root into x509pop.ca_file on every member, and restart the members one at a time"
		}
		warn(x, a, "soon cannot attest again, because the certificate "+harmless(what)+". After that, its workloads "+
			"would get no SVIDs after a reboot", todo)
	}
	if name := a.CommonName(); name != "" && name != valid.commonName {
		warn(x, a, fmt.Sprintf("now has a certificate with the common name %q. After a reboot, the entries and bans "+
			"for that name apply to it instead", harmless(valid.commonName)),
			"give the machine a certificate with its old name, or update its entries and let the agent attest again "+
				"(docs/identities/machine-certificates.md)")
	}
}

func (c *Checker) noteUnexamined(x *checks.Report, names []string, because, todo string) {
	if len(names) == 0 {
		return
	}
	x.Put(finding.Finding{
		Severity: checks.Notice,
		Subject:  place.Member(c.MemberID),
		Problem: fmt.Sprintf("cannot tell whether %s, such as %q, could attest again, because %s",
			prose.Count(len(names), "agent", "agents"), names[0], because),
		Remedy: todo,
	})
}

func warn(x *checks.Report, a *identity.Agent, what, todo string) {
	x.Put(finding.Finding{
		Severity: checks.Warning,
		Subject:  place.Agent(a.ID),
		Problem:  fmt.Sprintf("the agent %q %s", nameOf(a), what),
		Remedy:   todo,
		Command:  "countersign agent show " + a.ID,
	})
}

func nameOf(a *identity.Agent) string { return harmless(cmp.Or(a.Name, a.CommonName(), a.ID)) }

// harmless shortens a text that an agent may have chosen. Without backticks, no part of it can pose as a suggested
// command.
func harmless(text string) string {
	return strings.ReplaceAll(identity.Printable(fmt.Sprintf("%.500s", text)), "`", `"`)
}

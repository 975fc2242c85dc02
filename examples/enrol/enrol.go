package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

const (
	// label marks a machine's tokens with its name, and so its agent, which the entries select by it.
	label    = "enrolled-as"
	selector = "agent:label:" + label + ":"
	// maxTokens is how many tokens a machine is offered before its enrolment fails.
	maxTokens = 3
)

var (
	machineName = regexp.MustCompile(`^[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?$`)
	errInvalid  = errors.New("invalid request")
	errNoAgent  = errors.New("agent not found")
)

// An enroller stores nothing. It learns from the cluster what has been done, so every request is safe to repeat.
type enroller struct {
	admin       adminv1.AdminClient
	tokens      adminv1.JoinTokensClient
	trustDomain string
	deliver     string
	wait        time.Duration
	busy        sync.Map // the machines with a request in progress
}

func newEnroller(ctx context.Context, conn grpc.ClientConnInterface, deliver string,
	wait time.Duration) (*enroller, error) {
	conn = repeating{conn}
	e := &enroller{
		admin: adminv1.NewAdminClient(conn), tokens: adminv1.NewJoinTokensClient(conn), deliver: deliver, wait: wait,
	}
	cluster, err := e.admin.Status(ctx, &adminv1.Empty{})
	if err != nil {
		return nil, fmt.Errorf("asking for the trust domain: %w", err)
	}
	e.trustDomain = cluster.TrustDomain
	return e, nil
}

// entriesFor returns the identities that a machine gets. Retiring the machine deletes them, so each must select only
// this machine.
func (e *enroller) entriesFor(machine string) []*adminv1.Entry {
	base := "spiffe://" + e.trustDomain + "/machines/" + machine
	entries := []*adminv1.Entry{
		{SpiffeId: base + "/system", Selectors: []string{selector + machine, "unix:uid:0"}},
		{SpiffeId: base + "/web", Selectors: []string{selector + machine, "unix:user:www-data"}},
	}
	for _, entry := range entries {
		slices.Sort(entry.Selectors) // as members do, or findEntry would miss the entry
	}
	return entries
}

// enrol gives a machine its entries and an agent, and returns the agent's ID.
func (e *enroller) enrol(ctx context.Context, machine string) (string, error) {
	if !machineName.MatchString(machine) {
		return "", fmt.Errorf("%w: %.80q is not a host name in lower case, such as web-1", errInvalid, machine)
	}
	if err := e.claim(machine); err != nil {
		return "", err
	}
	defer e.busy.Delete(machine)

	agent, err := e.settle(ctx, machine)
	if err != nil {
		return "", err
	}
	for _, entry := range e.entriesFor(machine) {
		if err := e.createEntry(ctx, entry); err != nil {
			return "", err
		}
	}

	for offered := 0; agent == ""; offered++ {
		if offered == maxTokens {
			return "", fmt.Errorf("%s has used none of %d join tokens, which are now revoked", machine, maxTokens)
		}
		if err := e.offerToken(ctx, machine); err != nil {
			return "", err
		}
		if agent, err = e.settle(ctx, machine); err != nil {
			return "", err
		}
	}
	return agent, nil
}

// claim keeps two requests for one machine apart, because each would revoke the other's token.
func (e *enroller) claim(machine string) error {
	if _, taken := e.busy.LoadOrStore(machine, true); taken {
		return fmt.Errorf("another request for %s is in progress", machine)
	}
	return nil
}

// createEntry counts an identical entry as a success. AlreadyExists alone does not show that, because it means only
// that an entry has the same selectors and SPIFFE ID.
func (e *enroller) createEntry(ctx context.Context, want *adminv1.Entry) error {
	_, err := e.admin.CreateEntry(ctx, want)
	if status.Code(err) != codes.AlreadyExists {
		return err
	}

	found, err := e.findEntry(ctx, want)
	if err != nil {
		return err
	}
	if found == nil {
		return fmt.Errorf("an entry for %s already exists, but cannot be found. Try again", want.SpiffeId)
	}

	id := found.Id
	found.Id, found.Revision, found.CreatedAt, found.Warnings = "", 0, nil, nil // members set these
	if !proto.Equal(found, want) {
		return fmt.Errorf("entry %s for %s already exists with other settings. Update or delete it", id, want.SpiffeId)
	}
	return nil
}

// offerToken creates a token, delivers it, and waits until it is used. A timeout or a failed delivery is no error,
// because only settle can tell what has become of the token.
func (e *enroller) offerToken(ctx context.Context, machine string) error {
	token, err := e.admin.CreateToken(ctx, &adminv1.CreateTokenRequest{
		Purpose: "agent", Name: machine, Labels: map[string]string{label: machine},
	})
	if outcomeUnknown(err) {
		log.Printf("got no join token for %s: %v", machine, err)
		return nil
	}
	if err != nil {
		return fmt.Errorf("creating a join token: %w", err)
	}

	ctx, cancel := context.WithTimeout(ctx, e.wait)
	defer cancel()
	deliver := exec.CommandContext(ctx, e.deliver, machine)
	deliver.Stdin = strings.NewReader(token.Token + "\n") // other users could read an argument
	deliver.Stdout, deliver.Stderr = os.Stderr, os.Stderr
	if err := deliver.Run(); err != nil {
		log.Printf("delivering the join token to %s: %v", machine, err)
		return nil
	}

	isOurs := func(t *adminv1.JoinToken) bool { return t.Id == token.Id }
	for pause(ctx) {
		unused, err := e.unusedTokens(ctx, machine)
		if err == nil && !slices.ContainsFunc(unused, isOurs) {
			return nil
		}
	}
	log.Printf("%s has not used its join token within %v", machine, e.wait)
	return nil
}

// settle revokes the machine's unused tokens, and returns its agent's ID, or "" if it has none. The order matters: once
// the tokens are revoked, no agent can join after the search, so a new token cannot give the machine a second agent.
func (e *enroller) settle(ctx context.Context, machine string) (string, error) {
	if err := e.revokeTokens(ctx, machine); err != nil {
		return "", err
	}

	agents, err := e.findAgents(ctx, func(a *adminv1.Agent) bool { return machineOf(a) == machine })
	if err != nil || len(agents) == 0 {
		return "", err
	}

	active := slices.DeleteFunc(slices.Clone(agents), (*adminv1.Agent).GetBanned)
	switch {
	case len(active) > 1:
		return "", fmt.Errorf("%s has %d agents. Retire those that it no longer runs", machine, len(active))
	case len(active) == 0: // a new token would readmit the machine
		return "", fmt.Errorf("the agent %s of %s is banned. Give the machine that replaces it another name",
			agents[0].Id, machine)
	}
	return active[0].Id, nil
}

func (e *enroller) revokeTokens(ctx context.Context, machine string) error {
	unused, err := e.unusedTokens(ctx, machine)
	if err != nil {
		return err
	}
	for _, token := range unused {
		_, err := e.tokens.RevokeJoinToken(ctx, &adminv1.RevokeJoinTokenRequest{Name: token.Id})
		justUsed := status.Code(err) == codes.FailedPrecondition
		if err != nil && !justUsed {
			return fmt.Errorf("revoking join token %s: %w", token.Id, err)
		}
	}
	return nil
}

// retire evicts an agent, and deletes its machine's entries unless another agent has taken its place. The eviction
// comes last, because a repeated request needs the agent's record to find the machine.
func (e *enroller) retire(ctx context.Context, id string) error {
	if !strings.HasPrefix(id, "spiffe://"+e.trustDomain+"/countersign/agent/") {
		return fmt.Errorf("%w: %.200q is not the SPIFFE ID of an agent of %s", errInvalid, id, e.trustDomain)
	}
	agent, err := e.admin.GetAgent(ctx, &adminv1.NameRequest{Name: id})
	if status.Code(err) == codes.NotFound { // a success would hide a mistyped ID, whose machine keeps its access
		return fmt.Errorf("%w: %s. Either the ID is wrong, or the agent is already retired or evicted", errNoAgent, id)
	}
	if err != nil {
		return err
	}
	machine := machineOf(agent)
	if machine == "" {
		return fmt.Errorf("%w: the agent %s was not enrolled by this program", errInvalid, id)
	}
	if err := e.claim(machine); err != nil {
		return err
	}
	defer e.busy.Delete(machine)

	if err := e.revokeTokens(ctx, machine); err != nil {
		return err
	}
	others, err := e.findAgents(ctx, func(a *adminv1.Agent) bool {
		return machineOf(a) == machine && a.Id != id && !a.Banned
	})
	if err != nil {
		return err
	}
	if len(others) == 0 {
		if err := e.deleteEntries(ctx, machine); err != nil {
			return err
		}
	}

	if agent.Banned { // evicting it would lift the ban
		return nil
	}
	_, err = e.admin.EvictAgent(ctx, &adminv1.NameRequest{Name: id})
	return ignoreNotFound(err)
}

func (e *enroller) deleteEntries(ctx context.Context, machine string) error {
	for _, entry := range e.entriesFor(machine) {
		found, err := e.findEntry(ctx, entry)
		if found != nil {
			_, err = e.admin.DeleteEntry(ctx, &adminv1.NameRequest{Name: found.Id})
		}
		if ignoreNotFound(err) != nil {
			return fmt.Errorf("deleting the entry for %s: %w", entry.SpiffeId, err)
		}
	}
	return nil
}

// machineOf returns the name under which an agent was enrolled, or "".
func machineOf(agent *adminv1.Agent) string {
	for _, s := range agent.Selectors {
		if machine, ok := strings.CutPrefix(s, selector); ok {
			return machine
		}
	}
	return ""
}

package adminapi

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"path"
	"slices"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/protobuf/proto"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/server/audit/nodenames"
	"countersign.io/countersign/server/change/effects"
)

// replaced is the member or the agent whose place a new join token takes.
type replaced struct {
	agent, member string       // its ID
	remove        func() error // removes the member
	notes         []string     // for the admin, once the token exists
}

// resolveReplacement finds what a request replaces, and returns the request with the fields that follow from that.
func (s *Service) resolveReplacement(ctx context.Context,
	req *adminv1.CreateTokenRequest) (*adminv1.CreateTokenRequest, replaced, error) {
	if req.Replace == "" {
		return req, replaced{}, nil
	}
	var members, agents []string
	if req.Purpose != identity.JoinAgent {
		members = s.membersNamed(req.Replace)
	}
	if req.Purpose != identity.JoinServer {
		agents = s.agentsNamed(req.Replace)
	}

	req = proto.CloneOf(req)
	var old replaced
	var err error
	switch all := slices.Concat(members, agents); {
	case len(members) > 0 && len(agents) > 0:
		err = fmt.Errorf("%w: both a member and an agent have the name %q. Add --server or --agent",
			identity.ErrInvalid, req.Replace)
	case len(all) > 1:
		err = fmt.Errorf("%w: the name %q is ambiguous. Give --replace one of these instead: %s",
			identity.ErrInvalid, req.Replace, effects.Some(all))
	case len(agents) == 1:
		old, err = s.replaceAgent(req, agents[0])
	case len(members) == 1:
		old, err = s.replaceMember(ctx, req, members[0])
	case req.Purpose == identity.JoinServer: // the command is repeated, or the leader has removed the dead member
		req.Name = cmp.Or(req.Name, identity.AgentName(req.Replace))
		err = s.checkNoneIsDead(ctx, req.Replace)
		old.notes = []string{fmt.Sprintf("no member has the name or address %.200q, so none was removed", req.Replace)}
	default:
		err = fmt.Errorf("%w: no agent has the name that --replace gives. For a member that was already removed, "+
			"add --server. If the agent was evicted or forgotten, its labels are gone too, so run: `countersign "+
			"token create --agent --name NAME --label KEY=VALUE`", identity.ErrNotFound)
	}
	return req, old, err
}

// checkNoneIsDead tells a member that was already removed from a misspelt name, which would leave the dead member in
// the cluster beside its successor.
func (s *Service) checkNoneIsDead(ctx context.Context, name string) error {
	all, err := s.cfg.Cluster.Health(ctx)
	if err != nil {
		return fmt.Errorf("getting the members' status: %w", err)
	}
	var dead []string
	for _, h := range all {
		if !h.Reachable {
			dead = append(dead, h.ID)
		}
	}
	if len(dead) == 0 {
		return nil
	}
	return fmt.Errorf("%w: no member has the name or address %.200q, but there is no answer from %s. Correct the "+
		"name. If that member was already removed, use --name instead of --replace",
		identity.ErrNotFound, name, effects.Some(dead))
}

// membersNamed also goes by addresses, because a member's name is often a host name that its admin never typed.
func (s *Service) membersNamed(name string) (ids []string) {
	for _, m := range s.cfg.Cluster.Members() {
		host, _, _ := net.SplitHostPort(m.Address)
		if m.ID == name || m.Address == name || host == name {
			ids = append(ids, m.ID)
		}
	}
	return ids
}

// agentsNamed returns the agents with this name, this ID, or this last part of an ID.
func (s *Service) agentsNamed(name string) (ids []string) {
	for after, more := "", true; more; more = after != "" {
		var page []*identity.Agent
		page, after = s.cfg.State.Agents(after, maxPage)
		for _, a := range page {
			if a.ID == name || path.Base(a.ID) == name || nodenames.Listed(a) == name {
				ids = append(ids, a.ID)
			}
		}
	}
	return ids
}

func (s *Service) replaceMember(ctx context.Context, req *adminv1.CreateTokenRequest, id string) (replaced, error) {
	req.Purpose, req.Name = identity.JoinServer, cmp.Or(req.Name, identity.AgentName(id))
	remove, err := s.cfg.PlanRemoval(ctx, id)
	return replaced{
		member: id, remove: remove, notes: []string{"removed the dead member " + id + " from the cluster"},
	}, err
}

// replaceAgent refuses an agent that is shut out, because the new agent has another ID and would not be.
func (s *Service) replaceAgent(req *adminv1.CreateTokenRequest, id string) (replaced, error) {
	a, ok := s.cfg.State.Agent(id)
	if !ok {
		return replaced{}, unknownAgent(id, false)
	}
	_, bannedWith := s.cfg.State.BannedWith(a)
	parsed, _ := spiffeid.FromString(id) // no block has an invalid ID
	switch {
	case a.Banned || bannedWith:
		return replaced{}, fmt.Errorf("%w: cannot replace agent %s, because it is banned. Only if you trust its "+
			"machine again, create a token with --agent, --name and --label instead of --replace",
			identity.ErrPrecondition, id)
	case s.cfg.State.Revocations().Blocks(parsed, s.cfg.Now()) != nil:
		return replaced{}, fmt.Errorf("%w: cannot replace agent %s, because a revocation blocks it, and would not "+
			"block the new agent. To see until when, run: `countersign revocation list`", identity.ErrPrecondition, id)
	case a.Kind != node.KindJoin:
		return replaced{}, fmt.Errorf("%w: cannot replace agent %s, because it attests with %s and needs no join "+
			"token. To remove it, run: `countersign agent evict %s`",
			identity.ErrPrecondition, id, a.Kind, shellword.Quote(id))
	}

	req.Purpose, req.Name = identity.JoinAgent, cmp.Or(req.Name, a.Name)
	if req.KubeCluster == "" && req.KubeNode == "" {
		req.KubeCluster, req.KubeNode = a.KubeCluster, a.KubeNode
	}
	if len(req.Labels) == 0 {
		req.Labels = labelsOf(a)
	}
	var labels []string
	for key, value := range req.Labels {
		labels = append(labels, key+"="+value)
	}
	slices.Sort(labels)
	notes := []string{fmt.Sprintf("agent %s will be evicted when the token is used. The new agent's labels: %s",
		id, cmp.Or(strings.Join(labels, " "), "none"))}
	if entries := s.entriesSelecting(id); len(entries) > 0 {
		notes = append(notes, "the new agent gets another ID, so these entries will stop matching until you change "+
			"their selector agent:id: "+effects.Some(entries))
	}
	return replaced{agent: id, notes: notes}, nil
}

func labelsOf(a *identity.Agent) map[string]string {
	labels := map[string]string{}
	for _, s := range a.Selectors {
		if s.Name() == identity.SelectorAgentLabel {
			key, value, _ := strings.Cut(s.Value(), ":")
			labels[key] = value
		}
	}
	return labels
}

func (s *Service) entriesSelecting(agent string) (ids []string) {
	for after, more := "", true; more; more = after != "" {
		var page []*identity.Entry
		page, after = s.cfg.State.Entries(after, maxPage)
		for _, e := range page {
			if slices.Contains(e.Selectors, identity.Selector("agent:id:"+agent)) {
				ids = append(ids, e.ID)
			}
		}
	}
	return ids
}

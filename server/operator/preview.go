package operator

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/checkup"
	"countersign.io/countersign/server/peers"
	"countersign.io/countersign/server/rpc"
)

// Previews describes what a change would do. It shares the change's validation, and repeats the state's own checks
// (duplicates, levels) on the current state. A concurrent change can still make the real call fail.
type Previews struct {
	*Service
}

// CreateEntry previews a new entry.
func (s Previews) CreateEntry(ctx context.Context, req *adminv1.Entry) (*adminv1.PreviewResponse, error) {
	if req.Id != "" {
		return nil, fmt.Errorf("%w: entry ID %q: leave it out, the server makes it", identity.ErrInvalid, req.Id)
	}
	e, err := s.entryFromWire(req)
	if err != nil {
		return nil, err
	}
	if _, err := s.cfg.Clock.EntryTime(ctx, e); err != nil {
		return nil, err
	}
	if err := s.checkStorable(e); err != nil {
		return nil, fmt.Errorf("creating the entry: %w", err)
	}
	var out checkup.Effects
	out.Addf("an entry would be created: workloads with %s get %s", api.SelectorsToWire(e.Selectors), e.SPIFFEID)
	s.describeGains(&out, e)
	return s.withWarnings(out, e), nil
}

func (s Previews) withWarnings(effects checkup.Effects, e *identity.Entry) *adminv1.PreviewResponse {
	return &adminv1.PreviewResponse{Effects: effects, Warnings: s.entryToWire(e).Warnings}
}

// missing is the state's answer to a change of something that is not there.
func missing(doing, kind, plural, name string) error {
	return fmt.Errorf("%s %s %q: %w: %s %s: list the %s to see which there are",
		doing, kind, name, identity.ErrNotFound, kind, name, plural)
}

// checkStorable makes the checks that the state makes.
func (s *Service) checkStorable(e *identity.Entry) error {
	if (e.Downstream || e.AdminRole != "" || e.ManagedBy != "" ||
		slices.ContainsFunc(e.Selectors, identity.Selector.Fact)) && s.cfg.State.Level() < peers.LevelRoles {
		return fmt.Errorf("%w: a downstream entry, an admin's role, or a selector of labels or owners must wait "+
			"until every member runs this version: countersign cluster status shows versions", identity.ErrPrecondition)
	}
	if e.KeepDefault != "" && s.cfg.State.Level() < peers.LevelLastingKeys {
		return fmt.Errorf("%w: an entry that keeps the default ID must wait until every member runs this version: "+
			"countersign cluster status shows versions", identity.ErrPrecondition)
	}
	if e.HasSubject() && s.cfg.State.Level() < peers.LevelLastingKeys {
		return fmt.Errorf("%w: an entry with a common name or IP addresses must wait until every member runs this "+
			"version: countersign cluster status shows versions", identity.ErrPrecondition)
	}
	for _, o := range s.cfg.State.Match(e.Selectors) {
		if o.ID != e.ID && o.SPIFFEID == e.SPIFFEID && slices.Equal(o.Selectors, e.Selectors) {
			return fmt.Errorf("%w: entry %s has the same selectors and the same SPIFFE ID %s: update that one",
				identity.ErrExists, o.ID, e.SPIFFEID)
		}
	}
	return nil
}

// describeGains describes which workloads an entry matches and what it gives them.
func (s *Service) describeGains(out *checkup.Effects, e *identity.Entry) {
	if rest := identity.WithoutFacts(e.Selectors); len(rest) < len(e.Selectors) {
		out.Addf(
			"%d workloads that agents serve at this member have these selectors now, but for labels and owners: %s",
			s.cfg.Push.CountWorkloads(rest), api.SelectorsToWire(rest))
	} else {
		out.Addf("%d workloads that agents serve at this member have these selectors now",
			s.cfg.Push.CountWorkloads(e.Selectors))
	}
	if e.CommonName != "" {
		out.Addf("they can log in as %s wherever a common name from this trust domain is a user name",
			cmp.Or(e.FixedCommonName(), e.CommonName))
	}
	if len(e.IPAddresses) > 0 {
		out.Addf("they can answer for the addresses %s", strings.Join(e.IPAddresses, " "))
	}
	if role := e.Power(); role != "" {
		out.Addf("whoever has %s becomes an admin with the role %s, with the next SVID", e.SPIFFEID, role)
	}
	if e.Downstream {
		out.Addf("whoever has %s may have a certificate authority signed", e.SPIFFEID)
	}
	if !e.ExpiresAt.IsZero() {
		out.Addf("it ends at %s", e.ExpiresAt.UTC().Format(time.RFC3339))
	}
}

// UpdateEntry previews a change of an entry.
func (s Previews) UpdateEntry(ctx context.Context, req *adminv1.Entry) (*adminv1.PreviewResponse, error) {
	if req.Id == "" {
		return nil, fmt.Errorf("%w: which entry? give its ID", identity.ErrInvalid)
	}
	e, err := s.entryFromWire(req)
	if err != nil {
		return nil, err
	}
	if _, err := s.cfg.Clock.EntryTime(ctx, e); err != nil {
		return nil, err
	}
	old, ok := s.cfg.State.Entry(req.Id)
	switch {
	case !ok:
		return nil, missing("updating", "entry", "entries", req.Id)
	case req.Revision != 0 && req.Revision != old.Revision:
		return nil, fmt.Errorf("%w: entry %s is at revision %d, not %d: somebody changed it meanwhile; read it again",
			identity.ErrPrecondition, old.ID, old.Revision, req.Revision)
	}
	if err := s.checkPowerChange(old, e); err != nil {
		return nil, err
	}
	if err := s.checkStorable(e); err != nil {
		return nil, fmt.Errorf("updating entry %q: %w", req.Id, err)
	}
	e.ManagedBy = cmp.Or(e.ManagedBy, old.ManagedBy)
	var out checkup.Effects
	changed := changedFields(old, e)
	if len(changed) == 0 {
		out.Addf("nothing would change")
		return s.withWarnings(out, e), nil
	}
	out.Addf("entry %s would change: %s", old.ID, strings.Join(changed, ", "))
	out.Addf("%d workloads that agents serve at this member have an SVID by it now, and get another or none",
		s.cfg.Push.CountHolders(old.ID))
	if role := old.Power(); role != "" && role != e.Power() {
		out.Addf("whoever has %s is no longer an admin with the role %s by it", old.SPIFFEID, role)
	}
	s.describeGains(&out, e)
	return s.withWarnings(out, e), nil
}

// changedFields names the fields that differ, as they are called on the wire.
func changedFields(a, b *identity.Entry) (out []string) {
	x, y := api.EntryToWire(a), api.EntryToWire(b)
	x.Revision, y.Revision, x.CreatedAt, y.CreatedAt = 0, 0, nil, nil
	fields := x.ProtoReflect().Descriptor().Fields()
	for i := range fields.Len() {
		f := fields.Get(i)
		if x.ProtoReflect().Has(f) != y.ProtoReflect().Has(f) ||
			!x.ProtoReflect().Get(f).Equal(y.ProtoReflect().Get(f)) {
			out = append(out, string(f.Name()))
		}
	}
	return out
}

// DeleteEntry previews the end of an entry.
func (s Previews) DeleteEntry(_ context.Context, req *adminv1.NameRequest) (*adminv1.PreviewResponse, error) {
	e, ok := s.cfg.State.Entry(req.Name)
	if !ok {
		return nil, missing("deleting", "entry", "entries", req.Name)
	}
	var out checkup.Effects
	out.Addf("entry %s would be deleted: workloads with %s get %s by it no longer",
		e.ID, api.SelectorsToWire(e.Selectors), e.SPIFFEID)
	out.Addf("%d workloads that agents serve at this member have an SVID by it now, "+
		"and lose it at once unless another entry gives one", s.cfg.Push.CountHolders(e.ID))
	if role := e.Power(); role != "" {
		out.Addf("whoever has %s is no longer an admin with the role %s by it", e.SPIFFEID, role)
	}
	if e.Downstream {
		out.Addf("the cluster below that has %s gets no authority any more; the one it has lasts until it ends",
			e.SPIFFEID)
	}
	return out.Response()
}

// AddKubeCluster previews a registration.
func (s Previews) AddKubeCluster(ctx context.Context, req *adminv1.KubeCluster) (*adminv1.PreviewResponse, error) {
	k, err := s.kubeFromWire(req)
	if err != nil {
		return nil, err
	}
	var out checkup.Effects
	old, ok := s.cfg.State.KubeCluster(k.Name)
	switch {
	case ok && !req.Replace:
		return nil, kubeTaken(k.Name)
	case ok:
		if err := s.checkKubeconfigKept(old, k); err != nil {
			return nil, err
		}
		out.Addf("kube cluster %s would be replaced", k.Name)
		if kube.OtherKeys(old, k) && s.cfg.State.Level() >= peers.LevelLastingKeys {
			out.Addf("its tokens are signed by other keys, or by what cannot be told to be the same: " +
				"agents that were attested by them must attest anew, which they do by themselves")
		}
		for _, a := range old.AgentAccounts {
			if !slices.Contains(k.AgentAccounts, a) {
				out.Addf("agents that were attested as service account %s would end", a)
			}
		}
	default:
		out.Addf("kube cluster %s would be registered: what issuer %s signs is believed about its pods",
			k.Name, rpc.IssuersOf(req))
	}
	if req.Try {
		warnings, err := s.tryKube(ctx, old, k)
		if err != nil {
			return nil, err
		}
		out = append(out, warnings...)
	}
	if len(k.OtherIssuers) > 0 && s.cfg.State.Level() < peers.LevelLastingKeys {
		return nil, fmt.Errorf("%w: a kube cluster with several issuers must wait until every member runs this "+
			"version: countersign cluster status shows versions", identity.ErrPrecondition)
	}
	if k.Kubeconfig == "" && !s.cfg.State.Interests()[k.Name].Empty() {
		out.Addf("there are entries for labels or owners of its pods, which match nobody without a kubeconfig")
	}
	if k.DefaultID != "" {
		out.Addf("a pod without an entry is %s%s", s.cfg.TrustDomain.IDString(), k.DefaultID)
	} else {
		out.Addf("a pod without an entry has no identity")
	}
	for _, a := range k.AgentAccounts {
		out.Addf("pods of service account %s may be agents of their nodes", a)
	}
	return out.Response()
}

// DeleteKubeCluster previews the end of a registration.
func (s Previews) DeleteKubeCluster(_ context.Context, req *adminv1.NameRequest) (*adminv1.PreviewResponse, error) {
	if _, ok := s.cfg.State.KubeCluster(req.Name); !ok {
		return nil, fmt.Errorf("deleting kube cluster %q: %w: kube cluster %[1]s", req.Name, identity.ErrNotFound)
	}
	var out checkup.Effects
	out.Addf("kube cluster %s would be forgotten: its pods and agents get nothing more", req.Name)
	out.Addf("%d of its workloads are served by agents at this member now, and lose their SVIDs at once",
		s.cfg.Push.CountWorkloads([]identity.Selector{identity.Selector("k8s:cluster:" + req.Name)}))
	return out.Response()
}

// BanAgent previews a ban.
func (s Previews) BanAgent(_ context.Context, req *adminv1.NameRequest) (*adminv1.PreviewResponse, error) {
	a, ok := s.cfg.State.Agent(req.Name)
	if !ok {
		return nil, missing("banning", "agent", "agents", req.Name)
	}
	out := s.previewAgentRemoval(a, "would be shut out for good: it cannot attest again")
	if s.cfg.State.Level() < peers.LevelLastingKeys { // below that level, a ban covers only this agent
		return out, nil
	}
	for _, o := range s.cfg.Access.ActiveAgents() {
		switch {
		// a token admitted it after the ban
		case o.ID == a.ID, a.Banned && o.Kind == node.KindJoin && o.Revision > a.Revision:
		case a.KubeNode != "" && o.KubeCluster == a.KubeCluster && o.KubeNode == a.KubeNode:
			out.Effects = append(out.Effects,
				fmt.Sprintf("agent %s would be shut out too: it is of the same node", o.ID))
		case a.CommonName() != "" && o.CommonName() == a.CommonName():
			out.Effects = append(out.Effects,
				fmt.Sprintf("agent %s would be shut out too: its certificate has the same common name %q",
					o.ID, a.CommonName()))
		}
	}
	return out, nil
}

// EvictAgent previews an eviction, or the end of a ban.
func (s Previews) EvictAgent(_ context.Context, req *adminv1.NameRequest) (*adminv1.PreviewResponse, error) {
	doing := "evicting"
	if req.Banned {
		if err := s.checkOwnBan(req.Name); err != nil {
			return nil, err
		}
		if s.cfg.State.Level() < peers.LevelLastingKeys {
			return nil, fmt.Errorf("%w: the end of a ban must wait until every member runs this version: "+
				"countersign cluster status shows versions", identity.ErrPrecondition)
		}
		doing = "ending the ban of"
	}
	a, ok := s.cfg.State.Agent(req.Name)
	switch {
	case !ok:
		return nil, missing(doing, "agent", "agents", req.Name)
	case a.Banned && !req.Banned:
		return nil, fmt.Errorf("evicting agent %q: %w: agent %[1]s is banned: its record is what keeps it out; "+
			"to end the ban, countersign agent evict --banned", a.ID, identity.ErrPrecondition)
	case a.Banned:
		var out checkup.Effects
		out.Addf("agent %s would not be banned any more: it may attest again, and so may whoever was shut out with "+
			"it, unless another agent of the machine is banned too", a.ID)
		return out.Response()
	}
	return s.previewAgentRemoval(a, "would be forgotten: it must attest again"), nil
}

func (s Previews) previewAgentRemoval(a *identity.Agent, what string) *adminv1.PreviewResponse {
	var out checkup.Effects
	out.Addf("agent %s %s", a.ID, what)
	if a.Banned {
		out.Addf("it is banned already")
	}
	if node.KeepsKey(a.Kind) {
		out.Addf("it joined by a token, and its lasting key would not let it in again: to have its node back, %s",
			access.NewTokenAdvice(a))
	}
	if a.KubeNode != "" {
		out.Addf("it speaks for node %s of kube cluster %s", a.KubeNode, a.KubeCluster)
	}
	if st := s.cfg.Push.AgentStatus(a.ID); st.Connected {
		out.Addf("it is connected to this member and serves %d workloads, which get no new SVIDs meanwhile",
			st.Workloads)
	} else {
		out.Addf("it is not connected to this member")
	}
	return &adminv1.PreviewResponse{Effects: out}
}

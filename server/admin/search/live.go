package search

import (
	"cmp"
	"context"
	"fmt"
	"iter"
	"slices"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/peers"
)

// Each member knows the workloads of its own agents. The member that an admin asks adds up the shares of all.

const defaultRows, maxRows = 50, 200

// Agents knows what this member's agents serve. *push.Service implements it.
type Agents interface {
	// Workloads must not hold up notifications while the caller works. An empty ID means all agents.
	Workloads(agentID string) iter.Seq[livesvids.Workload]
	LiveWorkloads() int
	CountHolders(entry string) int
}

type (
	share       = memberv1.Share
	identityRow = adminv1.ListIdentitiesResponse_Identity
	workloadRow = adminv1.ListWorkloadsResponse_Workload
)

// GetActivity adds up the live workloads and the last hour's counts of all members, by this member's minutes.
func (s *Service) GetActivity(ctx context.Context, _ *adminv1.GetActivityRequest) (*adminv1.Activity, error) {
	sum, minutes := &adminv1.Activity{}, map[int64]*adminv1.Activity_Minute{}
	for _, m := range s.cfg.Audit.Activity() {
		minutes[m.Start.Unix()] = &adminv1.Activity_Minute{Start: api.TimeToWire(m.Start)}
		sum.Minutes = append(sum.Minutes, minutes[m.Start.Unix()])
	}
	silent, err := s.askShares(ctx, &memberv1.ShareRequest{Activity: &adminv1.GetActivityRequest{}}, func(p *share) {
		sum.Workloads += p.Activity.GetWorkloads()
		sum.Gaps = append(sum.Gaps, p.Activity.GetGaps()...)
		for _, m := range p.Activity.GetMinutes() {
			if to := minutes[m.Start.GetSeconds()]; to != nil {
				to.Issued, to.Refused = to.Issued+m.Issued, to.Refused+m.Refused
			}
		}
	})
	sum.Gaps = append(sum.Gaps, silent...)
	slices.Sort(sum.Gaps)
	return sum, err
}

func (s *Service) ownActivity() *adminv1.Activity {
	own := &adminv1.Activity{Workloads: uint64(s.cfg.Agents.LiveWorkloads())}
	for _, m := range s.cfg.Audit.Activity() {
		own.Minutes = append(own.Minutes,
			&adminv1.Activity_Minute{Start: api.TimeToWire(m.Start), Issued: m.Issued, Refused: m.Refused})
	}

	if since := s.cfg.Audit.ActivitySince(); !since.IsZero() {
		own.Gaps = []string{fmt.Sprintf("member %s has counted SVIDs and denials only since it started at %s",
			s.cfg.MemberID, since.UTC().Format("15:04 UTC"))}
	}
	return own
}

// CountHolders counts the live workloads of each entry at all members.
func (s *Service) CountHolders(ctx context.Context,
	req *adminv1.CountHoldersRequest) (resp *adminv1.CountHoldersResponse, err error) {
	resp = &adminv1.CountHoldersResponse{Workloads: make([]uint64, len(req.Entries))}
	resp.Gaps, err = s.askShares(ctx, &memberv1.ShareRequest{Holders: req}, func(p *share) {
		if counts := p.Holders.GetWorkloads(); len(counts) == len(resp.Workloads) {
			for i, n := range counts {
				resp.Workloads[i] += n
			}
		}
	})
	return resp, err
}

// ListWorkloads takes one member's answer about an agent, which is at two members only while it moves, and tells both
// the same. Without an agent it joins the answers, to each of which skip and limit apply.
func (s *Service) ListWorkloads(ctx context.Context,
	req *adminv1.ListWorkloadsRequest) (*adminv1.ListWorkloadsResponse, error) {
	resp := &adminv1.ListWorkloadsResponse{}
	gaps, err := s.askShares(ctx, &memberv1.ShareRequest{Workloads: req}, func(p *share) {
		if req.Agent == "" {
			resp.Total += p.Workloads.GetTotal()
			resp.Workloads = append(resp.Workloads, p.Workloads.GetWorkloads()...)
		} else if p.Workloads.GetTotal() > resp.Total {
			resp = p.Workloads
		}
	})
	slices.SortFunc(resp.Workloads, byIdentity)
	resp.Workloads, resp.Gaps = resp.Workloads[:min(len(resp.Workloads), maxRows)], gaps
	return resp, err
}

func byIdentity(a, b *workloadRow) int {
	return cmp.Or(slices.Compare(a.SpiffeIds, b.SpiffeIds), slices.Compare(a.Selectors, b.Selectors))
}

// ListIdentities merges the first names of each source, among which are the first names of all.
func (s *Service) ListIdentities(ctx context.Context,
	req *adminv1.ListIdentitiesRequest) (*adminv1.ListIdentitiesResponse, error) {
	page := newNamePage(req)
	silent, err := s.askShares(ctx, &memberv1.ShareRequest{Identities: req}, func(p *share) {
		page.more = page.more || p.Identities.GetNext() != ""
		for _, row := range p.Identities.GetIdentities() {
			sum := page.row(row.Id)
			sum.Workloads += row.Workloads
			sum.ExpiresAt = earlierTimestamp(sum.ExpiresAt, row.ExpiresAt)
		}
	})
	if err != nil {
		return nil, err
	}
	ordered, missing := s.cfg.ACME(ctx)
	silent = append(silent, missing...)
	for id, certificates := range ordered {
		for _, h := range certificates {
			row := page.row(id)
			row.AcmeClients++
			row.ExpiresAt = earlierTimestamp(row.ExpiresAt, api.TimeToWire(h.NotAfter))
		}
	}
	clusters, gaps := s.cfg.Inventories(ctx)
	if err := s.stateScans.take(ctx); err != nil {
		return nil, err
	}
	defer s.stateScans.release()
	for e := range s.cfg.State.EntriesFor(func(id string) bool { return !isTemplate(id) && page.wants(id) }) {
		page.row(e.SPIFFEID).Entries++
	}
	for _, c := range clusters {
		for i := range c.Pods {
			for _, id := range c.Pods[i].IDs {
				page.row(id).Pods++
			}
		}
	}
	resp := page.response()
	resp.Gaps, resp.Partial = append(silent, gaps...), len(silent) > 0
	return resp, nil
}

// namePage keeps the first names after a position, in bounded memory.
type namePage struct {
	after string
	limit int
	rows  []*identityRow // sorted
	more  bool
}

func newNamePage(req *adminv1.ListIdentitiesRequest) *namePage {
	return &namePage{after: req.After, limit: cmp.Or(int(min(req.Limit, maxRows)), defaultRows)}
}

// wants reports whether the name belongs on the page as it is now, and notes if it belongs on a later one.
func (p *namePage) wants(id string) bool {
	later := len(p.rows) == p.limit && id > p.rows[p.limit-1].Id
	p.more = p.more || later
	return id > p.after && !later
}

// row returns the row to count in, which is thrown away if the name is not on the page.
func (p *namePage) row(id string) *identityRow {
	if !p.wants(id) {
		return &identityRow{}
	}
	i, found := slices.BinarySearchFunc(p.rows, id, func(r *identityRow, id string) int {
		return strings.Compare(r.Id, id)
	})
	if !found {
		if p.rows = slices.Insert(p.rows, i, &identityRow{Id: id}); len(p.rows) > p.limit {
			p.rows, p.more = p.rows[:p.limit], true
		}
	}
	return p.rows[i]
}

func (p *namePage) response() *adminv1.ListIdentitiesResponse {
	resp := &adminv1.ListIdentitiesResponse{Identities: p.rows}
	if p.more && len(p.rows) > 0 {
		resp.Next = p.rows[len(p.rows)-1].Id
	}
	return resp
}

// askShares calls take with each member's share, one at a time. A member that does not answer is a gap.
func (s *Service) askShares(ctx context.Context, req *memberv1.ShareRequest,
	take func(*share)) (gaps []string, _ error) {
	if err := checkShareRequest(req); err != nil {
		return nil, err
	}
	silent := peers.Question[memberv1.ShareRequest, share]{
		Method: memberv1.Served_OwnShare_FullMethodName, Handler: s.OwnShare, Limit: askTime,
	}.AskAll(ctx, s.cfg.Self, s.cfg.Cluster, req, func(_ string, part *share) { take(part) })
	return silent.Gaps("its agents and workloads are not shown"), nil
}

func checkShareRequest(req *memberv1.ShareRequest) error {
	w := req.Workloads
	switch size, entries := proto.Size(req), len(req.Holders.GetEntries()); {
	case size > 4*maxQuery, entries > maxRows:
		return fmt.Errorf("%w: the request is too large (size in bytes: %d, entries: %d). The limits are %d bytes "+
			"and %d entries",
			identity.ErrInvalid, size, entries, 4*maxQuery, maxRows)
	case w != nil && w.Agent == "" && len(w.Selectors) == 0:
		return fmt.Errorf("%w: an agent or a selector is required to list workloads", identity.ErrInvalid)
	}
	if _, err := identity.ParseSelectors(w.GetSelectors()); err != nil {
		return err
	}
	_, err := limitOf(max(w.GetLimit(), req.Identities.GetLimit()), defaultRows, maxRows)
	return err
}

// OwnShare describes this member's agents.
func (s *Service) OwnShare(req *memberv1.ShareRequest, stream grpc.ServerStreamingServer[share]) error {
	ctx := stream.Context()
	if err := checkShareRequest(req); err != nil {
		return err
	}
	wanted, err := wantedIDs(req)
	if err != nil {
		return err
	}

	out := &share{}
	switch {
	case req.Activity != nil:
		out.Activity = s.ownActivity()
	case req.Holders != nil:
		out.Holders = &adminv1.CountHoldersResponse{}
		for _, id := range req.Holders.Entries {
			out.Holders.Workloads = append(out.Holders.Workloads, uint64(s.cfg.Agents.CountHolders(id)))
		}
	case req.Identities != nil, req.Workloads != nil, req.HoldersOf != "", req.Surplus:
		if err := s.stateScans.take(ctx); err != nil {
			return err
		}
		switch {
		case req.Identities != nil:
			out.Identities = s.ownIdentities(ctx, req.Identities, wanted)
		case req.Workloads != nil:
			out.Workloads = s.ownWorkloads(ctx, req.Workloads)
		case req.HoldersOf != "":
			out.HoldersOf, out.HoldersTotal = s.ownHolders(ctx, req.HoldersOf)
		default:
			out.Surplus = s.ownSurplus(ctx)
		}
		if s.stateScans.release(); ctx.Err() != nil { // the scan may be incomplete
			return ctx.Err()
		}
	default:
		return fmt.Errorf("%w: this member does not support that query", identity.ErrInvalid)
	}
	return stream.Send(out)
}

// wantedIDs returns a function that reports whether the asker wants to hear of an ID.
func wantedIDs(req *memberv1.ShareRequest) (func(id string) bool, error) {
	if req.Search == "" {
		return func(string) bool { return true }, nil
	}
	q, err := parseQuery(&adminv1.SearchRequest{Text: req.Search})
	return func(id string) bool {
		covers := func(p string) bool { return identity.Pattern(p).Matches(id) }
		return q.without(q.all, id) == 0 && slices.ContainsFunc(req.Within, covers)
	}, err
}

func (s *Service) ownIdentities(ctx context.Context, req *adminv1.ListIdentitiesRequest,
	wanted func(id string) bool) *adminv1.ListIdentitiesResponse {
	page := newNamePage(req)
	for w := range s.cfg.Agents.Workloads("") {
		if ctx.Err() != nil {
			break
		}
		for _, held := range s.heldIDs(w) {
			if !wanted(held.id) {
				continue
			}
			row := page.row(held.id)
			row.Workloads++
			row.ExpiresAt = earlierTimestamp(row.ExpiresAt, api.TimeToWire(held.expires))
		}
	}
	return page.response()
}

func (s *Service) idsOf(w livesvids.Workload) []string {
	if len(w.Entries) == 0 {
		return nil
	}
	return s.cfg.Issuer.ServedIDs(w.Selectors)
}

func (s *Service) ownWorkloads(ctx context.Context, req *adminv1.ListWorkloadsRequest) *adminv1.ListWorkloadsResponse {
	wanted, _ := identity.ParseSelectors(req.Selectors)
	var rows []*workloadRow
	for w := range s.cfg.Agents.Workloads(req.Agent) {
		if ctx.Err() != nil {
			break
		}
		if identity.Subset(wanted, w.Selectors) {
			rows = append(rows, &workloadRow{
				Selectors: api.SelectorsToWire(w.Selectors), Entries: w.Entries, SpiffeIds: s.idsOf(w),
			})
		}
	}
	slices.SortFunc(rows, byIdentity)
	resp, size := &adminv1.ListWorkloadsResponse{Total: uint32(len(rows))}, 0
	for _, row := range rows[min(req.Skip, resp.Total):] {
		if len(resp.Workloads) == cmp.Or(int(req.Limit), defaultRows) || size >= maxAnswer {
			break
		}
		resp.Workloads, size = append(resp.Workloads, row), size+proto.Size(row)
	}
	return resp
}

// Issuer decides what a workload is entitled to. *issuance.Service implements it.
type Issuer interface {
	// ServedIDs must return the IDs that issuance would give, sorted. It must not block.
	ServedIDs(sel []identity.Selector) []string
	// Withheld must say why an entry does not give an ID now. Without an entry, it must say why nothing does.
	Withheld(*identity.Entry, spiffeid.ID) error
	// KnownFacts must add a pod's cached labels and owner, or return false. It must not block.
	KnownFacts(sel []identity.Selector) (all []identity.Selector, known bool)
	// Rehearse must decide as issuance does, and record nothing. It may return IDs together with an error.
	// If too many entries match, that error should wrap one with the method FirstSurplus() string.
	Rehearse(sel []identity.Selector) (ids []string, err error)
}

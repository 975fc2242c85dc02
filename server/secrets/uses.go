package secrets

import (
	"cmp"
	"context"
	"fmt"
	"hash/maphash"
	"maps"
	"slices"
	"strconv"
	"time"

	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/audit/nodenames"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/mesh/intentions"
)

const (
	maxCollections = 4
	usesTime       = time.Hour // for callers without a shorter deadline
	// tallyBytes keeps an answer below gRPC's limit of 4 MiB. It holds about 20,000 uses.
	tallyBytes = 7 << 19
	useBytes   = 52 // of a use without its names
	// maxReports bounds the records of rereads among which a repetition is noticed. They take about 20 MB.
	maxReports = 1 << 19
	// rereadsPerPart keeps a message small even with the longest names.
	rereadsPerPart = 256
)

type readsPart = memberv1.SeenReadsResponse

type useKey struct {
	reader, via string
	version     uint64
}

// tally adds up deliveries in bounded memory. The zero value is empty.
type tally struct {
	uses    map[useKey]*adminv1.SecretUse
	bytes   int
	omitted uint64
}

// collection adds up the answers of all members. Rereads are an agent's own statement, so they are kept apart and get
// only the room that the reads leave.
type collection struct {
	reads, rereads tally
	seed           maphash.Seed
	reports        map[uint64]bool // the hashes of those that were added
}

func newCollection() *collection {
	return &collection{seed: maphash.MakeSeed(), reports: map[uint64]bool{}}
}

// add counts a report once, although an agent sends it again if its answer is lost.
func (c *collection) add(part *readsPart) {
	for i, u := range part.Uses {
		if i >= len(part.Reports) {
			c.reads.add(u)
			continue
		}
		key := maphash.String(c.seed, part.Reports[i])
		if !c.reports[key] {
			c.rereads.add(u)
		}
		if len(c.reports) < maxReports {
			c.reports[key] = true
		}
	}
}

// result ends the collection.
func (c *collection) result() (uses []*adminv1.SecretUse, gaps []string) {
	for _, u := range c.rereads.uses {
		c.reads.add(u)
	}
	c.reads.omitted += c.rereads.omitted
	if uses, gaps = c.reads.result(); len(c.reports) == maxReports {
		gaps = append(gaps, "there are so many records that a few repeated reads may be counted twice. Use a shorter "+
			"--since")
	}
	return uses, gaps
}

func (t *tally) add(u *adminv1.SecretUse) {
	key, size := useKey{u.Reader, u.Via, u.Version}, len(u.Reader)+len(u.Via)+len(u.Machine)+useBytes
	sum := t.uses[key]
	switch {
	case sum != nil:
		sum.Count += u.Count
		sum.Once = sum.Once || u.Once
		if u.First.AsTime().Before(sum.First.AsTime()) {
			sum.First = u.First
		}
		if u.Last.AsTime().After(sum.Last.AsTime()) {
			sum.Last = u.Last
		}
	case t.bytes+size > tallyBytes:
		t.omitted += u.Count
	default:
		if t.uses == nil {
			t.uses = map[useKey]*adminv1.SecretUse{}
		}
		t.uses[key] = u
		t.bytes += size
	}
}

// result returns the most recent use first.
func (t *tally) result() (uses []*adminv1.SecretUse, gaps []string) {
	if t.omitted > 0 {
		gaps = []string{fmt.Sprintf("%s left out, because there are too many readers. Use a shorter --since",
			prose.Count(t.omitted, "read is", "reads are"))}
	}
	return slices.SortedFunc(maps.Values(t.uses), func(a, b *adminv1.SecretUse) int {
		return cmp.Or(b.Last.AsTime().Compare(a.Last.AsTime()), cmp.Compare(a.Reader, b.Reader))
	}), gaps
}

func checkUses(req *adminv1.ListSecretUsesRequest) error {
	if d := req.GetSince().AsDuration(); d <= 0 {
		return fmt.Errorf("%w: since is %v, but must be a positive duration, such as 24h", identity.ErrInvalid, d)
	}
	return secret.CheckName(req.Name)
}

// ListSecretUses lists the reads of a secret, and then its holders.
func (s *Service) ListSecretUses(ctx context.Context,
	req *adminv1.ListSecretUsesRequest) (resp *adminv1.ListSecretUsesResponse, err error) {
	if err := checkUses(req); err != nil {
		return nil, err
	}
	resp = &adminv1.ListSecretUsesResponse{}
	if !req.OnlyReported {
		if resp, err = s.listReads(ctx, req); err != nil {
			return nil, err
		}
	}

	since := s.cfg.Now().Add(-req.Since.AsDuration())
	lost := s.cfg.Logs.Missing(since)
	if err := s.cfg.AddHolders(ctx, req.Name, since, len(lost) > 0, resp); err != nil {
		return nil, err
	}
	return resp, nil
}

// listReads adds up the recorded reads of all members. A read that failed after its record counts too, so the answer
// errs towards naming a reader.
func (s *Service) listReads(ctx context.Context,
	req *adminv1.ListSecretUsesRequest) (*adminv1.ListSecretUsesResponse, error) {
	select {
	case s.collections <- struct{}{}:
		defer func() { <-s.collections }()
	default:
		return nil, fmt.Errorf("%w: this member is already running %d queries for secret usage. Try again, or ask "+
			"another member",
			identity.ErrUnavailable, maxCollections)
	}
	all := newCollection()
	var gaps []string
	ask := &memberv1.SeenReadsRequest{Of: req}
	silent := peers.Question[memberv1.SeenReadsRequest, readsPart]{
		Method: memberv1.SecretReads_SeenReads_FullMethodName, Handler: s.SeenReads, Limit: usesTime,
		Next: func(last *readsPart) *memberv1.SeenReadsRequest {
			if last.GetMore() == nil {
				return nil
			}
			return &memberv1.SeenReadsRequest{Of: req, After: last.More}
		},
	}.AskAll(ctx, s.cfg.Self, s.cfg.Cluster, ask, func(member string, part *readsPart) {
		for _, u := range part.Uses {
			if agent, ok := s.cfg.State.Agent(u.Via); ok {
				u.Machine = nodenames.Listed(agent)
			}
		}
		all.add(part)
		for _, gap := range part.Gaps {
			gaps = append(gaps, peers.Gap(member, rpc.ShortText(gap)))
		}
	})
	gaps = append(gaps, silent.Gaps("the reads that it served are missing")...)
	gaps = append(gaps, s.cfg.Logs.Missing(s.cfg.Now().Add(-req.Since.AsDuration()))...)
	slices.Sort(gaps)
	uses, omitted := all.result()
	resp := &adminv1.ListSecretUsesResponse{Uses: uses, Gaps: append(slices.Compact(gaps), omitted...)}
	if len(silent) > 0 || len(omitted) > 0 {
		resp.Silent = []string{"some reads are missing, so a reader whose agent is disconnected may not be listed"}
	}
	return resp, nil
}

// SeenReads reads this member's log for one turn, and sends the sums. Rereads leave one by one, because only the asking
// member can see that two members have recorded the same report.
func (s *Service) SeenReads(req *memberv1.SeenReadsRequest, stream grpc.ServerStreamingServer[readsPart]) error {
	of := req.Of
	if err := checkUses(of); err != nil {
		return err
	}

	var own tally
	rereads := peers.NewBatch(stream.Send, rereadsPerPart)
	gaps, more := s.cfg.ScanLog(stream.Context(), intentions.Scan{
		Filter: audit.Filter{
			Since: s.cfg.Now().Add(-of.Since.AsDuration()), Outcome: audit.OK, Subject: of.Name,
			Actions: []audit.Action{audit.ReadSecret, audit.RereadSecret, audit.UseTransit},
		},
		After: req.After, What: "reads",
		Each: func(r *audit.Record) {
			switch {
			case len(r.Subjects) == 0 || r.Subjects[0] != of.Name:
			case r.Action != audit.RereadSecret:
				own.add(useOf(&r.Event))
			default:
				rereads.MakeRoom(1)
				rereads.Part.Uses = append(rereads.Part.Uses, useOf(&r.Event))
				rereads.Part.Reports = append(rereads.Part.Reports, r.Who.ID+" "+r.Details.Get(audit.ReportKey))
			}
		},
	})
	if len(rereads.Part.Uses) > 0 {
		if err := rereads.Flush(); err != nil {
			return err
		}
	}
	uses, omitted := own.result()
	return stream.Send(&readsPart{Uses: uses, Gaps: append(gaps, omitted...), More: more})
}

func useOf(e *audit.Event) *adminv1.SecretUse {
	at := api.TimeToWire(e.Time)
	u := &adminv1.SecretUse{Reader: cmp.Or(e.Who.ID, "uid "+e.Who.UID), Via: e.Who.Kind, Count: 1, First: at, Last: at}
	if len(e.Subjects) > 1 {
		u.Reader = e.Subjects[1]
	}
	if e.Who.Kind == "agent" || e.Who.Kind == syncKind {
		u.Via = e.Who.ID
	}
	u.Version, _ = strconv.ParseUint(e.Details.Get(versionKey), 10, 64) // a login has none
	u.Once = e.Details.Get(audit.OnceKey) != ""
	if e.Action == audit.RereadSecret {
		first, _ := time.Parse(time.RFC3339, e.Details.Get("first"))
		last, _ := time.Parse(time.RFC3339, e.Details.Get("last"))
		u.Count, u.First, u.Last = e.Count, api.TimeToWire(first), api.TimeToWire(last)
	}
	return u
}

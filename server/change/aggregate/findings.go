package aggregate

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/calls/skipmembers"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/dependencies"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// Findings is what the other members have found.
type Findings struct {
	Dependencies dependencies.List // of this member too

	byMember map[string][]*memberv1.CheckFindings
	silent   map[string]error // why members did not answer, by their IDs
	level    uint32           // that this version knows
	scoped   bool
}

// AskOthers has the other members examine themselves, within the caller's scopes if it has any.
func (s *Service) AskOthers(ctx context.Context) Findings {
	own := s.renewDependencies(ctx)
	req := &memberv1.OwnFindingsRequest{}
	set, limited := scope.From(ctx)
	if limited {
		req.Scopes, _ = json.Marshal(set) // it has only texts and numbers
	}

	type part = memberv1.CheckFindings
	out := Findings{byMember: map[string][]*part{}, silent: map[string]error{}, level: s.cfg.Level, scoped: limited}
	var older []string
	peers.Question[memberv1.OwnFindingsRequest, part]{
		Method: memberv1.Gather_OwnFindings_FullMethodName, Handler: s.OwnFindings, Limit: askTime,
		Skip:   func(member string) bool { return member == s.cfg.MemberID }, // the caller runs all checks here
		Failed: func(member string, cause error) { out.silent[member] = cause },
	}.AskAll(ctx, s.cfg.Self, s.cfg.Cluster, req, func(member string, p *part) {
		if limited && !p.Scoped { // an older member has sent the findings of all teams
			older = append(older, member)
			return
		}
		if len(p.Dependencies) == 0 {
			out.byMember[member] = append(out.byMember[member], p)
		}
		out.Dependencies = append(out.Dependencies, dependencies.FromPart(p)...)
	})
	for _, member := range older {
		out.silent[member] = nil
	}
	out.Dependencies = append(out.Dependencies, <-own...).Sorted()
	return out
}

// OwnFindings answers another member's AskOthers.
func (s *Service) OwnFindings(req *memberv1.OwnFindingsRequest,
	stream grpc.ServerStreamingServer[memberv1.CheckFindings]) error {
	ctx := skipmembers.Alone(stream.Context())
	limited := len(req.Scopes) > 0
	if limited {
		var set scope.Set
		if err := json.Unmarshal(req.Scopes, &set); err != nil {
			return fmt.Errorf("decoding the scopes: %w", err)
		}
		ctx = scope.With(ctx, set)
	}

	var own <-chan dependencies.List
	if !limited { // a team is not told of the members' troubles, and must not wait for their tests
		own = s.renewDependencies(ctx)
	}
	for _, c := range s.cfg.Checks() {
		if !c.AtEveryMember {
			continue
		}
		x := checks.Report{Now: s.cfg.Now(), Check: c.Name}
		c.Run(ctx, &x)
		checks.DefaultSubjects(x.Findings)
		err := stream.Send(&memberv1.CheckFindings{
			Check: c.Name, Findings: x.Findings, Omitted: uint32(x.Omitted), Scoped: limited,
		})
		if err != nil {
			return err
		}
	}
	if limited {
		return nil
	}
	for _, part := range (<-own).Parts() {
		if err := stream.Send(part); err != nil {
			return err
		}
	}
	return nil
}

// AddTo completes the report of one check. What several members have found is listed once. The limit on findings
// holds for each member, so that one member's findings cannot hide another's.
func (f Findings) AddTo(x *checks.Report) {
	switch {
	case !f.scoped && x.Check == "members":
		f.addSilent(x)
	case f.scoped && x.Check == "refused-workloads" && len(f.silent) > 0:
		x.Put(finding.Finding{
			Severity: checks.Notice,
			Subject:  place.Cluster(),
			Problem: "some refused workloads may be missing from this report, because these members did not answer " +
				"or run an older version: " + strings.Join(slices.Sorted(maps.Keys(f.silent)), ", "),
			Remedy: "check again later, or ask those members with --member",
		})
	}
	probed := checks.Report{Check: x.Check}
	f.Dependencies.AddTo(&probed)
	x.Findings, x.Omitted = append(x.Findings, probed.Findings...), x.Omitted+probed.Omitted
	for _, member := range slices.Sorted(maps.Keys(f.byMember)) {
		for _, part := range f.byMember[member] {
			if part.Check == x.Check {
				merge(x, part)
			}
		}
	}
}

func merge(x *checks.Report, part *memberv1.CheckFindings) {
	x.Omitted = max(x.Omitted, int(part.Omitted))
	for _, found := range part.Findings {
		same := func(f *adminv1.Finding) bool {
			return f.Where == found.Where && f.What == found.What && f.Subject.GetKey() == found.Subject.GetKey()
		}
		if !slices.ContainsFunc(x.Findings, same) {
			x.Findings = append(x.Findings, found)
		}
	}
}

// addSilent names the members that are up and have sent no findings. The check itself names those that are down.
func (f Findings) addSilent(x *checks.Report) {
	const gap, todo = ", so its local problems may be missing from this report",
		"on that member, run: `countersign check`"
	for _, h := range x.Healths {
		err, silent := f.silent[h.ID]
		switch {
		case !silent, !h.Reachable:
		case x.Infos[h.ID].Level < f.level:
			x.Put(finding.Finding{
				Severity: checks.Notice,
				Subject:  place.Member(h.ID),
				Problem:  "the member runs an older version" + gap,
				Remedy:   todo,
			})
		case !h.Voter:
			x.Put(finding.Finding{
				Severity: checks.Notice,
				Subject:  place.Member(h.ID),
				Problem:  "the member is still joining and did not answer" + gap,
				Remedy:   todo,
			})
		default:
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  place.Member(h.ID),
				Problem: "the member did not answer at " + h.Address + gap + ". The error was: " +
					rpc.ShortText(status.Convert(err).Message()),
				Remedy: "check that the other members can resolve that address and open new connections to it. " +
					"Then, " + todo,
			})
		}
	}
}

package revocations

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/internal/times"
	"countersign.io/countersign/server/audit/logsearch"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/calls/skipmembers"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/write"
	"countersign.io/countersign/store/txn"
)

// maxBlock bounds a block. An ID that must stay out for longer should lose its entry.
const maxBlock = 30 * 24 * time.Hour

// CreateRevocation revokes SVIDs. It waits for a silent member before it writes only if that may change the outcome.
func (s *Service) CreateRevocation(ctx context.Context,
	req *adminv1.CreateRevocationRequest) (*adminv1.Revocation, error) {
	ctx = skipmembers.Begin(ctx, skipmembers.SecondTime) // a search before the write is tried briefly first
	next, err := s.parse(ctx, req)
	var issued *audit.Record
	if err == nil && req.Serial != "" {
		issued, err = s.findHolder(ctx, &next, req.Force)
	}
	if err != nil {
		return nil, err
	}
	next.Reason, next.By = req.Reason, rpc.CallOf(ctx).Name()
	if old, ok := s.cfg.State.Revocation(next.Key()); ok && !old.Deleted && next.Reason == "" {
		next.Reason = old.Reason
	}
	if req.Person != "" {
		return s.revokePerson(ctx, req, next)
	}
	out, err := s.commit(ctx, req, next, nil)
	if err == nil && mayHaveSiblings(&next) {
		s.complete(ctx, out, issued)
	}
	return out, err
}

// complete revokes the siblings of a revocation that is in force, and adds the report, which shares their search. It
// outlasts a caller who hangs up, but keeps the call's deadline, so that a caller who waits learns what is left.
func (s *Service) complete(ctx context.Context, out *adminv1.Revocation, issued *audit.Record) {
	ctx, cancel := outlast(ctx)
	defer cancel()

	if r, ok := s.cfg.State.Revocation(out.Name); ok {
		report, warnings := s.report(ctx, r.Subject(), issued, revokeSiblings)
		out.Report, out.Warnings = report, append(out.Warnings, warnings...)
	}
}

// commit writes a revocation. found is nil unless it is a person's.
func (s *Service) commit(ctx context.Context, req *adminv1.CreateRevocationRequest, next revocation.Record,
	found *personSearch) (*adminv1.Revocation, error) {
	if req.Block != nil {
		ctx = s.whileUnchanged(ctx, next.Key())
	}
	// The store merges it with an earlier one, and takes at most its block from that, so it is judged as a creation.
	kept, warnings, err := write.Commit(ctx, s.cfg.Writes, s.kind(found), nil, &next)
	if err != nil {
		return nil, fmt.Errorf("revoking: %w", err)
	}
	rpc.About(ctx, kept.ID)
	out := toWire(&kept)
	out.Warnings = warnings
	return out, nil
}

func (s *Service) parse(ctx context.Context, req *adminv1.CreateRevocationRequest) (r revocation.Record, err error) {
	block := req.Block.AsDuration()
	named := slices.DeleteFunc([]string{req.Serial, req.Id, req.Agent, req.Person},
		func(text string) bool { return text == "" })
	switch {
	case len(named) != 1:
		return r, fmt.Errorf("%w: specify what to revoke with exactly one of --serial, --id, --agent and --person",
			identity.ErrInvalid)
	case req.Block != nil && req.Serial != "":
		return r, fmt.Errorf("%w: --block cannot be used with --serial. Use --block with --id", identity.ErrInvalid)
	case req.Block != nil && block != 0 && (block < time.Second || block > maxBlock):
		return r, fmt.Errorf("%w: --block %v is out of range. Use 1s to 30d, or 0 to let the SPIFFE ID get SVIDs "+
			"again. To remove an identity permanently, delete its entry", identity.ErrInvalid, block)
	case req.Force && req.Serial == "":
		return r, fmt.Errorf("%w: --force is only for --serial", identity.ErrInvalid)
	case req.Serial != "":
		if r.Serial, err = revocation.ParseSerial(req.Serial); err == nil {
			r.CreatedAt = s.now(ctx).UTC().Truncate(time.Second)
		}
		return r, err
	}
	var id spiffeid.ID
	var holders []uint32
	switch {
	case req.Person != "":
		id, err = s.personKey(req.Person)
	case req.Agent != "":
		if set, limited := scope.From(ctx); limited { // nor may it learn which agents there are
			return r, fmt.Errorf("%w: your role is limited to %s, but revoking an agent needs a cluster-wide role",
				identity.RefusedNoRole, set)
		}
		a, ok := s.cfg.State.Agent(req.Agent)
		if !ok {
			return r, fmt.Errorf("%w: agent %.200q. Check the ID. If the agent was evicted, revoke the IDs of its "+
				"workloads instead. To list the agents, run: `countersign agent list`", identity.ErrNotFound, req.Agent)
		}
		id, err = spiffeid.FromString(a.ID)
		holders = []uint32{origin.AgentTag(a)}
		if s.cfg.State.ClusterName() != 0 {
			holders = append(holders, origin.LastingAgentTags(a)...)
		}
	default:
		id, err = s.parseID(req.Id)
	}
	if err != nil {
		return r, err
	}
	r = revocation.Earlier(id, s.now(ctx), s.cfg.MaxStaleness, block)
	r.Holders = holders
	if req.Id != "" && s.hasOtherIssuers() {
		r.Before = r.CreatedAt.Add(identity.Backdate) // their replacements have no mark
	}
	if req.Block != nil && block == 0 {
		r.BlockUntil = time.Unix(1, 0).UTC() // over by every member's clock; the zero time would keep the block
	}
	r.Before = times.Later(r.Before, r.BlockUntil)
	return r, nil
}

func (s *Service) parseID(text string) (spiffeid.ID, error) {
	advice := ""
	switch id, _ := spiffeid.FromString(text); {
	case identity.RoleOf(id) == identity.RoleMember:
		advice = "is a member, which cannot be revoked. To remove the member, run: `countersign cluster remove NAME`"
	case identity.RoleOf(id) == identity.RoleAgent:
		advice = "is an agent. Use --agent instead of --id"
	case identity.IsPerson(id):
		advice = "is a person's session. Use --person with the email address"
	case strings.Contains(text, "*"):
		advice = "is a pattern. Revoke each ID separately"
	default:
		return identity.ParseWorkloadID(s.cfg.TrustDomain, text)
	}
	return spiffeid.ID{}, fmt.Errorf("%w: %.200q %s", identity.ErrInvalid, text, advice)
}

// hasOtherIssuers reports whether SPIRE or another cluster issues SVIDs that this cluster's proxies accept.
func (s *Service) hasOtherIssuers() bool {
	return s.cfg.State.Migration().Active() ||
		slices.ContainsFunc(s.cfg.State.Foreign(), func(f identity.Foreign) bool { return len(f.JWT) > 0 })
}

// findHolder adds whose a certificate is, because the role that its revocation needs depends on that. It returns
// the certificate's audit record, which only a forced revocation may lack.
func (s *Service) findHolder(ctx context.Context, r *revocation.Record, force bool) (*audit.Record, error) {
	// A silent member is awaited only if no other has issued the certificate, and the revocation depends on that.
	attempts := []context.Context{skipmembers.Alone(ctx), skipmembers.Begin(ctx, skipmembers.BriefTime)}
	limit := logsearch.Brief
	if !force || effects.JudgedAsAWhole(ctx) {
		attempts, limit = append(attempts, ctx), timeLeft(ctx)
	}
	var issued *audit.Record
	var gaps []string
	for _, asking := range attempts {
		issued, gaps = s.issuanceOf(asking, min(limit, share(ctx)), r)
		if issued != nil || len(gaps) == 0 {
			break
		}
	}
	switch {
	case issued != nil:
		// An expired certificate may still have open connections.
		r.ID, r.ExpiresAt = issued.Subjects[0], times.Later(issued.NotAfter, r.CreatedAt).Add(revocation.Leeway)
		if strings.Contains(workloadKey(issued), acmeAccount) {
			r.ExpiresAt = r.ExpiresAt.Add(revocation.StolenACMEKeyTime)
		}
		return issued, nil
	case force:
		r.ExpiresAt = r.CreatedAt.Add(identity.MaxACMETTL + revocation.Leeway)
		return nil, nil
	default:
		found := "no member has issued it in the last eight days"
		if len(gaps) > 0 {
			found = "the audit logs that could be read do not have it (" + effects.Some(gaps) + ")"
		}
		return nil, fmt.Errorf("%w: serial number %s: %s. Check the number, or revoke by SPIFFE ID with --id. To "+
			"revoke the number anyway, add --force (needs the role security). A member's own certificate cannot be "+
			"revoked",
			identity.ErrNotFound, r.Serial, found)
	}
}

// issuanceOf returns the audit record of the certificate with the record's serial number, or nil.
func (s *Service) issuanceOf(ctx context.Context, limit time.Duration,
	r *revocation.Record) (issued *audit.Record, gaps []string) {
	serial := r.Serial.String()
	q := query(r.CreatedAt.Add(-identity.MaxACMETTL-24*time.Hour), serial, issuances)
	q.Tail = 1 // the search then begins with the newest records
	gaps = s.cfg.Logs.SearchWithin(ctx, limit, logsearch.Aliases{}, func(e *audit.Record) {
		if e.Serial == serial {
			issued = e
		}
	}, q)
	return issued, gaps
}

// now waits only briefly for the clocks of other members.
func (s *Service) now(ctx context.Context) time.Time {
	ctx, cancel := context.WithTimeout(ctx, revocation.AskClocksFor)
	defer cancel()
	return times.Later(s.cfg.TimeOnRecord(ctx), s.cfg.Now())
}

// tableName names the revocations in a precondition.
const tableName = "revocations"

// kind takes the search for a person who is revoked, or nil.
func (s *Service) kind(person *personSearch) *write.Kind[revocation.Record] {
	type record = revocation.Record
	return &write.Kind[record]{
		Table: tableName, Key: (*record).Key, Revision: (*record).LogIndex,
		// The request names what the record has turned out to be of, which is all that decides the role.
		Call: func(old, next *record) (string, any) {
			if next == nil {
				return adminv1.Revocations_DeleteRevocation_FullMethodName, &adminv1.RevocationRequest{Name: old.Key()}
			}
			req := &adminv1.CreateRevocationRequest{Id: next.ID, Force: next.ID == ""}
			if !next.BlockUntil.IsZero() {
				req.Block = durationpb.New(max(next.BlockUntil.Sub(next.CreatedAt), 0))
			}
			return adminv1.Revocations_CreateRevocation_FullMethodName, req
		},
		Plan: func(ctx context.Context, r *effects.Report, old, next *record) (write.Write[record], error) {
			if err := s.checkScopeMayUndo(ctx, old, next); err != nil {
				return nil, err
			}
			if next == nil {
				return write.ByKey[record](s.cfg.State.DeleteRevocation, old.Key()), s.planDeletion(r, old)
			}
			if person != nil {
				if err := s.planPeople(ctx, r, next, person); err != nil {
					return nil, err
				}
			}
			s.planCreation(ctx, r, next)
			return func(ctx context.Context) (record, error) { return s.cfg.State.Revoke(ctx, *next) }, next.Check()
		},
	}
}

// covered says what a record covers.
func covered(r *revocation.Record) string {
	switch kindOf(r) {
	case ofSerial:
		return strings.TrimSuffix("certificate "+r.Key()+" of "+r.ID, " of ")
	case ofPerson:
		return "the earlier sessions of " + r.ID
	case ofKubeCluster:
		name, _ := r.KubeCluster()
		return "the earlier SVIDs of the pods of Kubernetes cluster " + name
	case ofID:
		return "the earlier SVIDs of " + r.ID
	}
	return "the earlier SVIDs of agent " + r.ID + " and of its workloads"
}

func (s *Service) planDeletion(report *effects.Report, old *revocation.Record) error {
	if a, ok := s.cfg.State.Agent(old.ID); ok && a.Banned && old.Ban {
		return fmt.Errorf("%w: this revocation is part of the ban of agent %s. Lift the ban first, by deleting the "+
			"agent's record: `countersign agent evict --banned %s`", identity.ErrPrecondition, a.ID, a.ID)
	}
	report.Warn(warning.RevocationLifted, "anyone with a copy of %s can use it again until it expires",
		covered(old.Subject()))
	return nil
}

func (s *Service) planCreation(ctx context.Context, report *effects.Report, r *revocation.Record) {
	report.Lose("%s would be rejected", covered(r))
	blocks, kind := r.BlockUntil.After(r.CreatedAt), kindOf(r)
	if blocks {
		report.Lose("%s would get no new SVID until %s", r.ID, r.BlockUntil.Format(time.RFC3339))
	}
	if old, ok := s.cfg.State.Revocation(r.Key()); ok && !old.Deleted && r.BlockUntil.IsZero() {
		blocks = old.BlockUntil.After(r.CreatedAt) // the store keeps it
	}
	if own := rpc.CallOf(ctx).ID; kind != ofSerial && isOf(r, own.String()) {
		report.Warn(warning.OwnRoleLost, "this revocation covers your own SVID. Until you have a new one, use "+
			"another admin's SVID, or the admin socket on a member")
	}
	_, downstream := s.cfg.State.Downstream(r.ID)
	switch {
	case kind == ofSerial && r.ID == "":
		report.Warn(warning.MatchesNobody,
			"serial number %s is not in any audit log that could be read, so it may be mistyped", r.Key())
	case kind == ofSerial && identity.RoleOf(idOf(r)) == identity.RoleAgent:
		report.Warn(warning.AccessRemains, "an attacker may already have renewed this agent's SVID. Use --agent to "+
			"revoke all of its SVIDs")
	case kind == ofAgent && !blocks:
		report.Warn(warning.AccessRemains, "the agent can attest again, and so can an attacker who has its machine "+
			"or its persistent key. If either is compromised, run: `countersign agent ban %s`", r.ID)
	case kind == ofAgent && node.KindOf(idOf(r)) == node.KindX509Pop:
		// No block can avoid this, so the warning does not stop --strict.
		report.Warnings = append(report.Warnings, effects.Warning{
			Kind: effects.Caution, Name: warning.AccessRemains, Inherited: true,
			Text: "the block does not cover a renewed certificate, which gives the machine a new agent ID. To keep " +
				"the machine out, run: `countersign agent ban " + r.ID + "`",
		})
	case kind == ofPerson && !blocks:
		report.Warn(warning.AccessRemains, "the person can log in again, and so can an attacker who has their "+
			"account at the identity provider. If the account is compromised, add --block and lock the account")
	case downstream:
		report.Warn(warning.AccessRemains, "a downstream CA certificate that was already signed for this ID stays "+
			"valid. See docs/previews/downstream-clusters.md")
	case kind == ofID && s.hasUnreachedIssuers():
		report.Warn(warning.AccessRemains, "other clusters or SPIRE also issue SVIDs in this trust domain, and their "+
			"agents do not receive this revocation. This cluster's proxies reject their SVIDs for this ID whose "+
			"validity starts before %s",
			r.Before.Format(time.RFC3339))
	}
	if txn.InTrial(ctx) { // a real revocation must not wait for this, and its report says the same
		h := s.history(ctx, r, nil)
		report.WarnAll(warning.MatchesNobody, h.unknown(r))
		if found, _, _ := s.siblings(ctx, r, h, listSiblings); len(found) > 0 {
			report.Lose("%s with the same key would be revoked too",
				prose.Count(len(found), "other certificate", "other certificates"))
		}
	}
}

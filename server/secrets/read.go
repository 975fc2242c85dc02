package secrets

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api"
	"countersign.io/countersign/api/errcode"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/identities/issuance"
)

// This file holds the only path from a workload's identities to a value:
//
//	1  can this member decide?           Config.Ready
//	2  do the policies allow it?         Authorize, which does not look whether the secret exists
//	3  is there a version that counts?   current: an expired one is withdrawn, and no older one takes its place
//	4  does the workload have it?        then nothing is recorded or opened; its agent counts the reread
//	5  is it on record?                  Record: if that fails, nothing is opened
//	6  do 2 and 3 still hold?            Record and open: a disk may have taken seconds
//	7  open
//
// No step writes to the replicated state, so a member without a quorum takes the same path.

// versionKey is the detail of an audit record that holds the version's number.
const versionKey = "version"

// listPage is the number of names in a page of a list.
const listPage = 1000

// Read returns a version (0: the newest). If its ID is have, it comes without its value, and unchanged is true. Like
// Describe, List and Write, it records its own refusals.
func (s *Service) Read(ctx context.Context, p Principal, name string, version uint64,
	have string) (_ *secretv1.Secret, unchanged bool, err error) {
	start := time.Now()
	defer func() {
		s.recordRefusal(ctx, &p, audit.ReadSecret, name, err)
		if !strings.HasPrefix(name, secret.DatabasePrefix) {
			s.cfg.RPC.Timed(ctx, rpc.WorkSecretRead, start, err)
		} else if !unchanged { // confirming a login asks no database, and would hide how long making one takes
			s.cfg.RPC.Timed(ctx, rpc.WorkDatabaseLogin, start, err)
		}
	}()
	g, err := s.Authorize(p, name, secret.Read)
	if err != nil {
		return nil, false, err
	}
	if strings.HasPrefix(name, secret.DatabasePrefix) {
		if version != 0 {
			return nil, false, fmt.Errorf("%w: cannot read a specific version of %s, because database logins have no "+
				"versions", identity.ErrInvalid, name)
		}
		return s.cfg.Reserved.Logins(ctx, g, have)
	}
	sealed, err := s.current(name, version)
	if err != nil {
		return nil, false, err
	}
	if have == sealed.ID {
		return secretToWire(sealed), true, nil
	}
	details := audit.Details{versionDetail(sealed.Number)}
	if !p.watches {
		details = append(details, audit.Detail{Key: audit.OnceKey, Value: "true"})
	}
	e, err := s.Record(ctx, g, audit.ReadSecret, details...)
	if err != nil {
		return nil, false, err
	}
	out, err := s.open(ctx, sealed, e)
	return out, false, err
}

// Authorize asks the policies, and records nothing. For secret.List the name is a prefix.
func (s *Service) Authorize(p Principal, name string, c secret.Capability) (Grant, error) {
	if err := s.cfg.Ready(); err != nil {
		return Grant{}, err
	}
	check := secret.CheckName
	if c == secret.List {
		check = secret.CheckPrefix
	}
	if err := check(name); err != nil {
		return Grant{}, err
	}
	if s.passed(p.Until) {
		return Grant{}, fmt.Errorf("%w: the identity of %s expired at %s", identity.ErrDenied, nameIDs(p.IDs),
			p.Until.UTC().Format(time.RFC3339))
	}
	d := s.decide(p.IDs, name, c)
	// A transaction may change entries and policies together, so both must be of the same revision.
	for p.Still != nil && p.revision != 0 && p.revision != d.Revision {
		var err error
		if p.IDs, err = p.Still(); err != nil {
			return Grant{}, err
		}
		p.revision, d = d.Revision, s.decide(p.IDs, name, c)
	}
	if !d.Allowed {
		if but := s.askPolicies(p.IDs, name, c); but.Allowed && s.isBlocked(but.ID) {
			return Grant{}, fmt.Errorf("%w: %s may not %s %s while a revocation blocks its SPIFFE ID",
				identity.RefusedNoPolicy,
				but.ID, c, name)
		}
		// The same words for a denial and for no policy, because a denial would hint at what exists.
		return Grant{}, fmt.Errorf("%w: no policy allows %s to %s %s. To see why, run: `%s`",
			identity.RefusedNoPolicy, nameIDs(p.IDs), c, name, checkCommand(p.IDs, name, c))
	}
	if err := p.checkRestriction(name, d); err != nil {
		return Grant{}, err
	}
	if err := s.CheckUnknownNames(p.Selectors, name, c); err != nil {
		return Grant{}, err
	}
	return Grant{Principal: p, Name: name, Capability: c, ID: d.ID, Policy: d.Policy.Key(), Revision: d.Revision}, nil
}

// decide counts the denials of a blocked ID, but not its allowances. So a block never adds access.
func (s *Service) decide(ids []string, name string, c secret.Capability) secret.Decision {
	d := s.askPolicies(ids, name, c)
	if !d.Allowed || !s.isBlocked(d.ID) {
		return d
	}
	return s.askPolicies(slices.DeleteFunc(slices.Clone(ids), s.isBlocked), name, c)
}

func (s *Service) isBlocked(text string) bool {
	set := s.cfg.State.Revocations()
	if set == nil {
		return false
	}
	id, err := spiffeid.FromString(text)
	return err == nil && set.Blocks(id, s.cfg.Now()) != nil
}

// askPolicies gives no allowance to the SVID of an agent or a member. A pattern for the whole trust domain matches
// those, and any operator can admit an agent.
func (s *Service) askPolicies(ids []string, name string, c secret.Capability) secret.Decision {
	d := s.cfg.State.DecideSecret(ids, name, c)
	if d.Allowed && strings.HasPrefix(d.ID, s.ownIDs) {
		return secret.Decision{Guarded: d.Guarded, Revision: d.Revision}
	}
	return d
}

// checkCommand returns the command that explains a denial. Any one of the IDs may be the cause, so a list that is too
// long to show is left to the reader instead of being cut short.
func checkCommand(ids []string, name string, c secret.Capability) string {
	if len(ids) == 0 || len(ids) > maxNamed {
		ids = []string{"ID"}
	}
	flags := ""
	for _, id := range ids {
		flags += " --id " + shellword.Quote(id)
	}
	if c != secret.Read {
		flags += " --can " + string(c)
	}
	if strings.HasPrefix(name, "-") {
		return "countersign secret policy check" + flags + " -- " + shellword.Quote(name)
	}
	return "countersign secret policy check " + shellword.Quote(name) + flags
}

func nameIDs(ids []string) string {
	if len(ids) > maxNamed {
		return fmt.Sprintf("%s or its %d other identities", ids[0], len(ids)-1)
	}
	return strings.Join(ids, " or ")
}

// Record durably records that a grant is used, and then checks that it still holds. After an error, the caller must not
// act. If the action fails later, the caller passes the event to rpc.Server.RecordFailure.
func (s *Service) Record(ctx context.Context, g Grant, action audit.Action,
	details ...audit.Detail) (audit.Event, error) {
	return s.record(ctx, g, action, audit.OK, details)
}

func (s *Service) record(ctx context.Context, g Grant, action audit.Action, outcome audit.Outcome,
	details []audit.Detail) (audit.Event, error) {
	e := s.event(ctx, &g.Principal, action, outcome)
	e.Subjects, e.Revision = []string{g.Name, g.ID}, g.Revision
	e.Details = append(slices.Clip(details), audit.Detail{Key: "policy", Value: g.Policy})
	if err := s.cfg.Audit.Record(ctx, e); err != nil {
		return e, err
	}
	if err := s.recheck(g); err != nil {
		s.cfg.RPC.RecordFailure(e, err)
		return e, err
	}
	return e, nil
}

func (s *Service) recheck(g Grant) (err error) {
	p := g.Principal
	if p.Still != nil {
		if p.IDs, err = p.Still(); err != nil {
			return err
		}
	}
	again, err := s.Authorize(p, g.Name, g.Capability)
	if err == nil && again.ID != g.ID { // the record names the wrong identity
		return fmt.Errorf("%w: the workload's SPIFFE IDs or the secret policies changed during the request. Try again",
			identity.ErrUnavailable)
	}
	return err
}

func (s *Service) event(ctx context.Context, p *Principal, action audit.Action, outcome audit.Outcome) audit.Event {
	e := s.cfg.RPC.Event(ctx, action, outcome)
	if p.Who != (audit.Who{}) {
		e.Who = p.Who
	}
	e.Workload = issuance.WorkloadOf(p.Selectors)
	return e
}

// recordRefusal notes an error, if there is one, within the audit log's limits for refusals.
func (s *Service) recordRefusal(ctx context.Context, p *Principal, action audit.Action, name string, err error) {
	if err == nil {
		return
	}
	if outcome, kind, ok := rpc.OutcomeOf(err); ok {
		e := s.event(ctx, p, action, outcome)
		e.Subjects, e.Reason = append([]string{rpc.ShortText(name)}, p.IDs...), err.Error()
		s.cfg.Audit.Note(kind, e)
	}
}

// passed reports whether an expiry is over; the zero time never is. A clock that jumps ahead withholds a value until it
// is set right, and one that jumps back revives none.
func (s *Service) passed(expiry time.Time) bool {
	return !expiry.IsZero() && !s.cfg.Clock.Latest().Before(expiry)
}

// checkStatic refuses the names whose records hold settings and keys.
func checkStatic(name string) error {
	if err := secret.CheckName(name); err != nil {
		return err
	}
	if secret.Reserved(name) {
		return fmt.Errorf("%w: the name %s is reserved. Manage names under %s with \"countersign database\", and "+
			"names under %s with \"countersign transit\"",
			identity.ErrInvalid, name, secret.DatabasePrefix, secret.TransitPrefix)
	}
	return nil
}

// current returns a version that has not expired.
func (s *Service) current(name string, version uint64) (*secret.Sealed, error) {
	if err := checkStatic(name); err != nil {
		return nil, err
	}
	sealed, err := s.cfg.State.SealedSecret(name, version)
	if err != nil {
		return nil, s.markMissing(name, err)
	}
	return sealed, s.checkExpiry(sealed)
}

func (s *Service) checkExpiry(v *secret.Sealed) error {
	if s.passed(v.ExpiresAt) {
		return fmt.Errorf("%w: version %d of secret %s expired at %s. Put a new version with \"countersign secret "+
			"put NAME\"",
			identity.ErrNotFound, v.Number, v.Name, v.ExpiresAt.UTC().Format(time.RFC3339))
	}
	return nil
}

// open opens the version whose delivery e records, unless it was destroyed or has expired since.
func (s *Service) open(ctx context.Context, sealed *secret.Sealed, e audit.Event) (_ *secretv1.Secret, err error) {
	defer func() {
		if err != nil {
			s.cfg.RPC.RecordFailure(e, err)
		}
	}()
	if s.cfg.State.Revision() != e.Revision {
		again, err := s.cfg.State.SealedSecret(sealed.Name, sealed.Number)
		if errors.Is(err, identity.ErrNotFound) || err == nil && again.ID != sealed.ID {
			return nil, fmt.Errorf("%w: version %d of secret %s was just destroyed. Try again",
				identity.ErrUnavailable, sealed.Number, sealed.Name)
		} else if err != nil {
			return nil, err
		}
		sealed = again // its data key may have been rewrapped
	}
	if err := s.checkExpiry(sealed); err != nil {
		return nil, err
	}
	out := secretToWire(sealed)
	if out.Value, err = s.cfg.Envelope.Open(sealed); err != nil {
		return nil, err
	}
	rpc.WipeAfter(ctx, out.Value)
	return out, nil
}

func secretToWire(v *secret.Sealed) *secretv1.Secret {
	return &secretv1.Secret{
		Name: v.Name, Version: v.Number, Id: v.ID,
		CreatedAt: api.TimeToWire(v.CreatedAt), ExpiresAt: api.TimeToWire(v.ExpiresAt),
	}
}

func versionDetail(n uint64) audit.Detail {
	return audit.Detail{Key: versionKey, Value: strconv.FormatUint(n, 10)}
}

// Describe returns the versions of a secret, oldest first, to a principal that may read it. It opens nothing, so only
// refusals are recorded.
func (s *Service) Describe(ctx context.Context, p Principal, name string) (_ []secret.Version, err error) {
	defer func() { s.recordRefusal(ctx, &p, audit.ReadSecret, name, err) }()
	if _, err := s.Authorize(p, name, secret.Read); err != nil {
		return nil, err
	}
	if err := checkStatic(name); err != nil {
		return nil, err
	}
	found, err := s.cfg.State.Secret(name)
	if err != nil {
		return nil, s.markMissing(name, err)
	}
	return found.Versions, nil
}

// List returns a page of the names under a prefix (empty: all). It omits those that a narrower denial or guard hides.
func (s *Service) List(ctx context.Context, p Principal, prefix, after string) (_ *secretv1.ListResponse, err error) {
	prefix = cmp.Or(prefix, secret.Root)
	defer func() { s.recordRefusal(ctx, &p, audit.ListSecrets, prefix, err) }()
	g, err := s.Authorize(p, prefix, secret.List)
	if err != nil {
		return nil, err
	}
	if _, err := s.Record(ctx, g, audit.ListSecrets); err != nil {
		return nil, err
	}
	out, possible := &secretv1.ListResponse{}, s.possibleEntries(p.Selectors)
	for more := true; more && ctx.Err() == nil; more = after != "" {
		var page []string
		if page, after, err = s.cfg.State.SecretNames(prefix, after, listPage+1); err != nil {
			return nil, err
		}
		for _, name := range page {
			d := s.decide(p.IDs, name, secret.List)
			if !d.Allowed || p.checkRestriction(name, d) != nil ||
				s.checkPossibleEntries(p.Selectors, possible, name, secret.List) != nil {
				continue
			}
			if len(out.Names) == listPage { // the store's own cursor could be a hidden name
				out.Next = out.Names[listPage-1]
				return out, nil
			}
			out.Names = append(out.Names, name)
		}
	}
	return out, ctx.Err()
}

// markMissing adds a code to an error of the store if the whole secret is missing, and not only one of its versions.
// The commands then say how to list the secrets.
func (s *Service) markMissing(name string, err error) error {
	if !errors.Is(err, identity.ErrNotFound) {
		return err
	}
	if _, lookup := s.cfg.State.Secret(name); errors.Is(lookup, identity.ErrNotFound) {
		return errcode.Mark(err, errcode.ErrNoSecret)
	}
	return err
}

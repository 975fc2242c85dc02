package revocations

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/audit/logsearch"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/calls/skipmembers"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/store/txn"
)

// A person's revocation is stored under the name that was typed, and covers whoever logs in under that name. From level
// 6 on it also has the provider and subject of all who have had the name, and covers those under any name.

// maxRefused is the most people with one name among whom those count who were only ever refused. Strangers can try to
// log in under any name, and must not be able to fill the record.
const maxRefused = 10

// personKey takes a person's name, or the name of a person's revocation.
func (s *Service) personKey(name string) (spiffeid.ID, error) {
	if !strings.Contains(name, "://") {
		return revocation.PersonID(s.cfg.TrustDomain, logsearch.Name(name))
	}
	if r, ok := s.cfg.State.Revocation(name); ok && !r.Deleted && kindOf(r) == ofPerson {
		return idOf(r), nil
	}
	return spiffeid.ID{}, fmt.Errorf("%w: --person must be an email address or a username, such as alice@example.org",
		identity.ErrInvalid)
}

// coversPerson reports whether the record covers any of the person's sessions.
func coversPerson(r *revocation.Record, p *logsearch.Person) bool {
	return slices.ContainsFunc(slices.Collect(maps.Keys(p.IDs)), func(id string) bool { return isOf(r, id) })
}

// depth says whose audit logs a search for a person reads.
type depth int

const (
	noLogs     depth = iota
	promptLogs       // of the members that answer at once
	allLogs
)

// personSearch is the name that was typed, and how far to look for who has had it. The search runs only for a caller
// who may make the change, and leaves here how far it went and what it missed.
type personSearch struct {
	name  string
	depth depth
	gaps  []string
}

// revokePerson puts the revocation into force under the name, and then adds the people whom the audit logs know by it:
// first from the members that answer at once, then from all. It begins with a search if that could refuse the
// revocation. The store merges the writes, and each is a whole revocation, so a crash leaves one that a repetition
// completes.
func (s *Service) revokePerson(ctx context.Context, req *adminv1.CreateRevocationRequest,
	next revocation.Record) (*adminv1.Revocation, error) {
	search := &personSearch{name: req.Person}
	if effects.JudgedAsAWhole(ctx) {
		search.depth = promptLogs
	}
	out, err := s.commit(ctx, req, next, search)
	if err != nil {
		return nil, err
	}
	ctx = effects.AfterVerdict(ctx)
	for search.depth == noLogs || (search.depth == promptLogs && len(search.gaps) > 0) {
		search.depth++
		if out, err = s.commit(ctx, req, next, search); err != nil {
			return nil, fmt.Errorf("the sessions under this name are revoked, but the person may still have sessions "+
				"under other names: %w", err)
		}
	}
	if len(search.gaps) > 0 { // a further call for the report would wait for a silent member again
		s.complete(ctx, out, nil)
	}
	return out, nil
}

// findPeople searches to the given depth, and further while the outcome depends on what it has not read.
func (s *Service) findPeople(ctx context.Context, r *revocation.Record, search *personSearch) []*logsearch.Person {
	var people []*logsearch.Person
	for ; ; search.depth++ {
		switch search.depth {
		case promptLogs:
			people, search.gaps = s.cfg.Logs.People(skipmembers.Begin(ctx, skipmembers.BriefTime), logsearch.Brief)
		case allLogs:
			people, search.gaps = s.cfg.Logs.People(ctx, share(ctx))
			return people
		}
		whole := search.depth == promptLogs && len(search.gaps) == 0
		if whole || !s.needsEvidence(ctx, r, search.name, people) {
			return people
		}
	}
}

// needsEvidence reports whether more logins than those of the given people could decide if a revocation is refused.
func (s *Service) needsEvidence(ctx context.Context, r *revocation.Record, name string,
	people []*logsearch.Person) bool {
	if old, ok := s.cfg.State.Revocation(r.Key()); ok && !old.Deleted {
		mayLetOthersIn := s.shortensBlock(old, r) && len(old.People) > 0 && name != old.ID // see checkNotPastName
		if mayLetOthersIn || checkNotOtherName(old, name, people) != nil {
			return true
		}
	}
	named := slices.DeleteFunc(slices.Clone(people), func(p *logsearch.Person) bool { return !p.HasHad(name) })
	if txn.InTrial(ctx) {
		return true
	}
	return effects.JudgedAsAWhole(ctx) && len(named) == 0 && isLossy(name) // see warnOfLossyName
}

// planPeople adds to a new record all who have had the name.
func (s *Service) planPeople(ctx context.Context, report *effects.Report, r *revocation.Record,
	search *personSearch) error {
	name, people := search.name, s.findPeople(ctx, r, search)
	known := false
	if old, ok := s.cfg.State.Revocation(r.Key()); ok && !old.Deleted {
		known = len(old.People) > 0
		if err := checkNotOtherName(old, name, people); err != nil {
			return withGaps(err, search.gaps)
		}
		if s.shortensBlock(old, r) {
			err := cmp.Or(checkVerifiable(old, name), checkNotPastName(old, name, people, search.gaps))
			if err != nil {
				return withGaps(err, search.gaps)
			}
		}
	}
	named := slices.DeleteFunc(people, func(p *logsearch.Person) bool { return !p.HasHad(name) })
	if len(named) > maxRefused {
		named = slices.DeleteFunc(named, func(p *logsearch.Person) bool { return !p.LoggedIn })
	}
	if len(named) > maxListed {
		return fmt.Errorf("%w: %d people have used the name %.100q. Specify an email address or an OIDC subject "+
			"instead",
			identity.ErrInvalid, len(named), name)
	}
	if len(search.gaps) > 0 && search.depth == allLogs { // otherwise another search follows the write
		report.Warn(warning.AccessRemains, "the person's sessions under another name may still be valid. Repeat this "+
			"command once all audit logs can be read (%s)", effects.Some(search.gaps))
	}
	if !known && len(named) == 0 && r.BlockUntil.After(r.CreatedAt) {
		warnOfLossyName(report, name)
	}
	for _, p := range named {
		r.People = append(r.People, p.Key)
		report.Lose("the sessions of %s would end", p)
	}
	for _, other := range s.recordsOf(named) {
		if other.ID != r.ID && s.shortensBlock(other, r) {
			report.Warn(warning.MatchesNobody, "another revocation blocks this person until %s. To lift that block, "+
				"run: `countersign revocation create --person %s --block 0`",
				other.BlockUntil.Format(time.RFC3339), other.ID)
		}
	}
	return nil
}

// warnOfLossyName is for a block without people. Logins are not compared with a full name that an ID cannot spell.
func warnOfLossyName(report *effects.Report, name string) {
	if isLossy(name) {
		report.Warn(warning.AccessRemains, "if %.100q is a full name, this blocks nobody, because the name has "+
			"non-ASCII characters and matches no recorded login. Repeat this command with the person's email address "+
			"or OIDC subject", name)
	}
}

func isLossy(name string) bool { return !logsearch.FitsID(name) && !strings.Contains(name, "@") }

// checkNotPastName keeps an admin who means the present owner of a name from letting in its earlier one.
func checkNotPastName(r *revocation.Record, name string, people []*logsearch.Person, gaps []string) error {
	owner := slices.IndexFunc(people, func(p *logsearch.Person) bool { return p.Has(name) })
	other := ""
	for _, key := range r.People {
		switch i := slices.IndexFunc(people, func(p *logsearch.Person) bool { return p.Key == key }); {
		case i < 0:
			other = "somebody whose logins are missing from the audit logs"
		case !people[i].Has(name):
			other = people[i].String()
		}
	}
	// With gaps, a covered person may only seem to have the name still, because the login with a new one is missing.
	isStranger := func(p *logsearch.Person) bool { return p.Has(name) && !slices.Contains(r.People, p.Key) }
	if stranger := slices.IndexFunc(people, isStranger); stranger >= 0 && len(gaps) > 0 {
		owner, other = stranger, cmp.Or(other, "somebody whose later logins may be missing from the audit logs")
	}
	if owner < 0 || other == "" {
		return nil
	}
	return fmt.Errorf("%w: the name %.100q now belongs to %s. The revocation was not lifted, because that "+
		"would also restore access for %s. To keep that person blocked, first block their OIDC subject with "+
		"--person. Then repeat this command with %s as the name",
		identity.ErrPrecondition, name, people[owner], other, r.ID)
}

// checkNotOtherName refuses a name that only shares its key with the record's, as all Chinese names of one length do.
func checkNotOtherName(r *revocation.Record, name string, people []*logsearch.Person) error {
	hasHad := func(p *logsearch.Person) bool { return slices.Contains(r.People, p.Key) && p.HasHad(name) }
	if len(r.People) == 0 || logsearch.FitsID(name) || slices.ContainsFunc(people, hasHad) {
		return nil
	}
	return fmt.Errorf("%w: the name %.100q is ambiguous, because a different person's name maps to the same ID (%s). "+
		"Specify an email address or an OIDC subject instead", identity.ErrPrecondition, name, r.ID)
}

// checkVerifiable refuses to undo a record without people by a name whose key other names share.
func checkVerifiable(r *revocation.Record, name string) error {
	if len(r.People) > 0 || logsearch.FitsID(name) {
		return nil
	}
	return fmt.Errorf("%w: the name %.100q could mean a different person. If \"countersign revocation list\" shows "+
		"that %s is the right person, repeat this command with that ID",
		identity.ErrPrecondition, name, r.ID)
}

// blocksNameAlone reports whether a person's block has no subjects.
func (s *Service) blocksNameAlone(r *revocation.Record) bool {
	return kindOf(r) == ofPerson && len(r.People) == 0 && s.cfg.Now().Before(r.BlockUntil)
}

// checkDeletionByName refuses a name that may mean somebody else than those whom the record covers. The name is the
// record's own, so it is refused only on evidence, and the gaps in that are returned.
func (s *Service) checkDeletionByName(ctx context.Context, r *revocation.Record, name string) (gaps []string, _ error) {
	if len(r.People) == 0 {
		return nil, checkVerifiable(r, name)
	}
	people, gaps := s.cfg.Logs.People(ctx, share(ctx))
	return gaps, withGaps(cmp.Or(checkNotOtherName(r, name, people), checkNotPastName(r, name, people, gaps)), gaps)
}

// withGaps adds to a refusal what the search behind it has missed.
func withGaps(refusal error, gaps []string) error {
	if refusal == nil || len(gaps) == 0 {
		return refusal
	}
	return fmt.Errorf("%w. The search was incomplete: %s", refusal, effects.Some(gaps))
}

// recordsOf returns the revocations of any of the people, by name.
func (s *Service) recordsOf(people []*logsearch.Person) (records []*revocation.Record) {
	for r := range s.cfg.State.Revocations().All() {
		if !r.Deleted && kindOf(r) == ofPerson &&
			slices.ContainsFunc(people, func(p *logsearch.Person) bool { return coversPerson(r, p) }) {
			records = append(records, r)
		}
	}
	slices.SortFunc(records, func(a, b *revocation.Record) int { return strings.Compare(a.ID, b.ID) })
	return records
}

// underOtherNames returns the revocations of all who have had a name.
func (s *Service) underOtherNames(ctx context.Context, name string) []*revocation.Record {
	if _, limited := scope.From(ctx); limited || strings.Contains(name, "://") || !s.cfg.Logs.HasLogins() {
		return nil
	}
	people, _ := s.cfg.Logs.People(ctx, share(ctx)) // without a match, the caller is sent to the whole list
	return s.recordsOf(slices.DeleteFunc(people, func(p *logsearch.Person) bool { return !p.HasHad(name) }))
}

// coveredPeople names all whom a person's revocation covers.
func (s *Service) coveredPeople(ctx context.Context, r *revocation.Record) (names, gaps []string) {
	people, gaps := s.cfg.Logs.People(ctx, share(ctx))
	for _, p := range people {
		if coversPerson(r, p) && len(names) < maxListed {
			names = append(names, p.String())
		}
	}
	return names, gaps
}

package databases

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/secrets/dblogin"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

const (
	// inspectTime bounds how long a dead database holds up a check or a dry run.
	inspectTime = 3 * time.Second
	// maxAsking bounds a member's connections to one server for checks and dry runs. Any reader can cause those, and
	// they use the few connections that are reserved for revoking logins.
	maxAsking = 2

	definersBreak = "Those objects will fail if the workload that created them loses its entry, policy or agent"
)

// setupFinding is a warning of "database add", and equally a finding of check. Advice on a set-up is only a notice
// there, so that an installation that works does not fail its check.
type setupFinding struct {
	dblogin.Advice
	severity string
}

// addTo keeps notices within the report's limit, because exceeding that is itself a warning.
func (f setupFinding) addTo(x *checks.Report, name string) {
	switch room := checks.MaxFindings - len(x.Findings); {
	case f.severity != checks.Notice || room > 1:
		x.Put(finding.Finding{
			Severity: f.severity,
			Subject:  place.Database(name),
			Problem:  f.Problem,
			Remedy:   f.Remedy,
		})
	case room == 1:
		x.Put(finding.Finding{
			Severity: f.severity,
			Subject:  place.Database(name),
			Problem:  "further advice on this and other databases is not shown",
			Remedy:   "follow the listed advice, and check again",
		})
	}
}

func notInspected(err error) setupFinding {
	return setupFinding{severity: checks.Notice, Advice: dblogin.Advice{
		Problem: "the database's set-up and accounts could not be checked: " + checks.Reason(err),
		Remedy:  "fix the cause, and check again",
	}}
}

// ask runs a question on a connection of its own. Questions have their own slots, so that readers cannot delay logins.
// The slots belong to a server, so one that hangs holds up no other.
func (s *Service) ask(ctx context.Context, name string, c *settings, question func(Session) error) error {
	slots := s.slots("questions to "+c.Address, maxAsking)
	select {
	case slots <- struct{}{}:
		defer func() { <-slots }()
	case <-ctx.Done():
		return failed(name, fmt.Errorf("timed out waiting for other checks of the server %s", c.Address))
	}
	session, err := s.connect(ctx, name, c)
	if err != nil {
		return err
	}
	defer session.Close()
	return question(session)
}

// examineSetups connects to each database that is in use.
func (s *Service) examineSetups(ctx context.Context, x *checks.Report) {
	ctx, cancel := context.WithTimeout(ctx, inspectTime)
	defer cancel()
	all := slices.Collect(checks.Each(ctx, x, s.cfg.State.Databases(), subjectOf)) // those that the caller may see
	found := make([][]setupFinding, len(all))
	var inspections sync.WaitGroup
	for i, d := range all {
		_, c, err := s.usable(d.Name)
		if err != nil || d.Deleting || d.Trouble != "" || s.passwordRejected(d.Name) { // it has another finding
			continue
		}
		inspections.Go(func() {
			err := s.ask(ctx, d.Name, c, func(session Session) error {
				found[i] = s.inspect(ctx, session, d.Name, c, nil)
				return nil
			})
			if err != nil {
				found[i] = []setupFinding{notInspected(err)}
			}
		})
	}
	inspections.Wait()
	for _, severity := range []string{checks.Warning, checks.Notice} { // notices must not crowd out warnings
		for i, d := range all {
			for _, f := range found[i] {
				if f.severity == severity {
					checks.About(ctx, x, subjectOf(d), func() { f.addTo(x, d.Name) })
				}
			}
		}
	}
}

// inspect returns what is wrong inside a database. aliases is the result of findAliases, if that is known.
func (s *Service) inspect(ctx context.Context, session Session, name string, c *settings,
	aliases []string) (found []setupFinding) {
	before := s.cfg.State.Leases("")
	setup, setupErr := session.Inspect(ctx)
	found = s.adviseOnSharedGroup(ctx, name, c, aliases, setup.Logins)
	for _, advice := range setup.Advice {
		severity := checks.Notice
		if advice.Fault {
			severity = checks.Warning
		}
		found = append(found, setupFinding{advice, severity})
	}
	found = append(found, adviseOnLostGroup(setup.WithoutGroup, s.cfg.State.Leases(name))...)
	unknown := withoutLease(setup.Logins, before)
	if len(unknown) > 0 { // the lease of a new login may still be on its way to this member
		retry.Sleep(ctx, retryFirst)
		unknown = withoutLease(unknown, s.cfg.State.Leases(""))
	}
	if len(unknown) > 0 {
		found = append(found, setupFinding{severity: checks.Warning, Advice: dblogin.Advice{
			Problem: fmt.Sprintf("%s no lease in this cluster and may still work, including %s. This happens after "+
				"the CA cluster or the database has gone back to a backup or snapshot",
				prose.Count(len(unknown), "login has", "logins have"), dblogin.Username(unknown[0])),
			Remedy: "unless " + endUnknownUnless(name, c.Engine),
		}})
	}
	// A management account that may not list the logins can still see their objects.
	definers, definersErr := session.Definers(ctx)
	found = append(found, adviseOnDefiners(definers, s.cfg.State.Leases(name), unknown)...)
	unusable, accountsErr := s.adviseOnAccounts(ctx, session, name)
	found = append(found, unusable...)
	if err := cmp.Or(setupErr, definersErr, accountsErr); err != nil {
		found = append(found, notInspected(err))
	}
	return found
}

// adviseOnAccounts names the logins in use that cannot connect, or may be unable to.
func (s *Service) adviseOnAccounts(ctx context.Context, session Session, name string) (found []setupFinding, _ error) {
	var ids []string
	for _, l := range s.inUse(name) {
		ids = append(ids, l.ID)
	}
	if len(ids) == 0 {
		return nil, nil
	}
	accounts, err := session.Accounts(ctx, ids)
	if err != nil {
		return nil, err
	}

	var locked, recreated []*secret.Lease
	for _, l := range s.inUse(name) { // again, because the leader locks the logins that have ended meanwhile
		if accounts[l.ID].Locked {
			locked = append(locked, l)
		} else if isRecreated(l, accounts[l.ID]) {
			recreated = append(recreated, l)
		}
	}

	if len(locked) > 0 {
		found = append(found, setupFinding{severity: checks.Warning, Advice: dblogin.Advice{
			Problem: fmt.Sprintf("%s connect and will not be extended, including %s of %s, because %s",
				prose.Count(len(locked), "login cannot", "logins cannot"), dblogin.Username(locked[0].ID),
				locked[0].Identity, dblogin.Locked),
			Remedy: "unlock those accounts in the database, or restart the programs so that they get new logins. " +
				"Locking an account does not keep a workload from getting another. To do that, deny the workload in " +
				"the secret policy of " + secret.DatabasePrefix + name,
		}})
	}
	if len(recreated) > 0 {
		found = append(found, setupFinding{severity: checks.Warning, Advice: dblogin.Advice{
			Problem: fmt.Sprintf("the roles of %s were created again, including %s of %s. If they come from a dump "+
				"without passwords, as in some major upgrades, those logins cannot connect",
				prose.Count(len(recreated), "login", "logins"), dblogin.Username(recreated[0].ID),
				recreated[0].Identity),
			Remedy: "restart the Vault clients and the runs of exec that use those logins. Agents replace the other " +
				"logins shortly before they expire. This warning ends when the old logins expire or are revoked",
		}})
	}
	return found, nil
}

// inUse returns a database's live leases, without those that have been replaced.
func (s *Service) inUse(name string) []*secret.Lease {
	leases, replaced := s.cfg.State.Leases(name), map[string]bool{}
	for _, l := range leases {
		replaced[l.Replaces] = replaced[l.Replaces] || l.Made
	}
	return slices.DeleteFunc(leases, func(l *secret.Lease) bool { return !l.Made || l.Ending != "" || replaced[l.ID] })
}

// adviseOnLostGroup names the logins in use that have lost their group. From PostgreSQL 16 on, a membership depends on
// the account that granted it, so work on the management account can take it from all logins at once. An extension
// would notice that too, but the next one may be most of a TTL away.
func adviseOnLostGroup(withoutGroup []string, leases []*secret.Lease) []setupFinding {
	var lost []*secret.Lease
	for _, l := range leases {
		if l.Made && l.Ending == "" && slices.Contains(withoutGroup, l.ID) {
			lost = append(lost, l)
		}
	}
	if len(lost) == 0 {
		return nil
	}

	return []setupFinding{{severity: checks.Warning, Advice: dblogin.Advice{
		Problem: fmt.Sprintf("%s lost the group and its privileges, including %s of %s. One cause is REVOKE ... "+
			"CASCADE or DROP OWNED for the management account that created the logins",
			prose.Count(len(lost), "login has", "logins have"), dblogin.Username(lost[0].ID), lost[0].Identity),
		Remedy: "fix any other finding on this database, and then restart the Vault clients and the runs of exec " +
			"that use those logins. Agents replace the other logins shortly before they expire. This warning ends " +
			"when the old logins expire or are revoked",
	}}}
}

// adviseOnDefiners names objects that depend on a lease, and objects that depend on a login without one. Some changes
// withdraw a login without a warning, so this may be all that the operator is told beforehand.
func adviseOnDefiners(definers map[string]string, leases []*secret.Lease, unknown []string) (found []setupFinding) {
	const remedy = "create them again while connected as a permanent account, and run migrations with that account"
	for _, l := range leases {
		if objects := definers[l.ID]; objects != "" && !l.Waits() { // examineWaiting reports the others
			problem := fmt.Sprintf("some objects have a temporary login as their DEFINER, including %q. %s",
				objects, definersBreak)
			found = append(found, setupFinding{dblogin.Advice{Problem: problem, Remedy: remedy}, checks.Notice})
			break
		}
	}
	for _, id := range unknown {
		if objects := definers[id]; objects != "" {
			problem := fmt.Sprintf("some objects have a login without a lease as their DEFINER, including %q. "+
				"Those objects will fail if you drop such logins with --end-unknown", objects)
			found = append(found, setupFinding{dblogin.Advice{Problem: problem, Remedy: remedy}, checks.Warning})
			break
		}
	}
	return found
}

func withoutLease(ids []string, leases []*secret.Lease) []string {
	known := map[string]bool{}
	for _, l := range leases {
		known[l.ID] = true
	}
	return slices.DeleteFunc(ids, func(id string) bool { return known[id] })
}

// dependents describes, by lease ID, the objects in the request's database that still work and need their login for it.
func (s *Service) dependents(ctx context.Context, req *adminv1.ListLeasesRequest) (map[string]string, error) {
	_, c, unusable := s.usable(req.Name)
	hasDefiners := unusable == nil && c.Engine != dblogin.PostgreSQL
	if !hasDefiners {
		return nil, nil
	}
	var definers map[string]string
	if req.FindDependents {
		ctx, cancel := context.WithTimeout(ctx, inspectTime)
		defer cancel()
		err := s.ask(ctx, req.Name, c, func(session Session) (err error) {
			definers, err = session.Definers(ctx)
			if err != nil {
				return failed(req.Name, err)
			}
			return nil
		})
		if err != nil {
			return nil, err
		}
	}
	byID := map[string]string{}
	for _, l := range s.cfg.State.Leases(req.Name) {
		switch {
		case !keepsRights(l, c.Engine):
		case definers[l.ID] != "":
			byID[l.ID] = "it is the definer of " + definers[l.ID]
		case l.Waits():
			byID[l.ID] = strings.TrimPrefix(l.Trouble, secret.LeaseWaits)
		}
	}
	return byID, nil
}

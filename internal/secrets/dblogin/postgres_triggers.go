package dblogin

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"
)

// A login's default privileges can be neither set nor removed without running the database's event triggers. If a
// trigger fails, logins do without them, and the group gets its privileges on a new object only with the handover.

// trySharing gives a role the default privileges and removes them again, in a transaction that it rolls back. blocked
// is the error of an event trigger. The removal counts too, because logins that cannot be dropped use up the limit.
func (p *postgres) trySharing(ctx context.Context, clauses []string) (blocked, err error) {
	if len(clauses) == 0 {
		return nil, nil
	}
	if exists, err := p.finds(ctx, "SELECT 1 FROM pg_event_trigger WHERE evtenabled <> 'D'"); !exists {
		return nil, err
	}

	model := Username(NewID())
	err = p.exec(ctx, slices.Concat([]string{"BEGIN", "CREATE ROLE " + pgQuote(model), p.managing(model)},
		alteringDefaults(model, clauses), []string{"DROP OWNED BY " + pgQuote(model)})...)
	rollbackErr := p.exec(ctx, "ROLLBACK")
	if raisedByTrigger(err) {
		return err, rollbackErr
	}
	return nil, errors.Join(err, rollbackErr)
}

// raisedByTrigger reports whether an error comes from inside a function, and is likely to come again. A deadlock, a
// lack of resources or a timeout must not cost a login its default privileges.
func raisedByTrigger(err error) bool {
	failure, ok := errors.AsType[*pgconn.PgError](err)
	if !ok || failure.Where == "" {
		return false
	}
	transient := []string{"40", "53", "57", pgLockNotAvailable}
	return !slices.ContainsFunc(transient, func(class string) bool { return strings.HasPrefix(failure.Code, class) })
}

// groupRestrictsPublic reports whether the group's new functions or types are withheld from PUBLIC. A login without
// that default would create functions that every role can call.
func (p *postgres) groupRestrictsPublic(ctx context.Context) (bool, error) {
	return p.finds(ctx, `SELECT 1 FROM pg_default_acl WHERE pg_get_userbyid(defaclrole) = $1 AND defaclnamespace = 0
		AND defaclobjtype IN ('f', 'T') AND NOT EXISTS (SELECT FROM aclexplode(defaclacl) WHERE grantee = 0)`,
		p.target.Group)
}

func (p *postgres) adviseOnEventTriggers(ctx context.Context) (*Advice, error) {
	clauses, err := p.sharingClauses(ctx)
	if err != nil {
		return nil, err
	}
	blocked, _ := p.trySharing(ctx, clauses) // CanCreate reports an account that cannot create roles
	if blocked == nil {
		return nil, nil
	}

	hasDefaults, err := p.finds(ctx, "SELECT 1 FROM pg_default_acl WHERE pg_get_userbyid(defaclrole) = $1",
		p.target.Group)
	return &Advice{
		Fault: hasDefaults,
		Problem: fmt.Sprintf("an event trigger fails for the management account (SQLSTATE %s), so logins get no "+
			"default privileges. Other logins cannot use a new object until it is transferred to %s. That role's "+
			"default privileges do not apply to the object, and neither does a REVOKE from that role before the "+
			"transfer", pgCode(blocked), pgQuote(p.target.Group)),
		Remedy: "give the trigger's function a search_path of its own (ALTER FUNCTION ... SET search_path), and make " +
			"it accept the management account. Alternatively, use --act-as-group",
	}, err
}

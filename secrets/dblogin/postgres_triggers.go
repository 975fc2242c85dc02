package dblogin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"
)

// triggerCure is all that helps. The management account cannot adopt the search_path that a trigger expects, because it
// would then run whatever the group has put into those schemas.
const triggerCure = "Give the trigger's function a search_path of its own (ALTER FUNCTION ... SET search_path), and " +
	"make it accept the management account"

// functionCall matches the name of a function without arguments. PostgreSQL quotes any name that is not plain ASCII.
var functionCall = regexp.MustCompile(`(?:(?:\w+|(?:"[^"]*")+)\.)?(?:\w+|(?:"[^"]*")+)\(\)`)

// triggerFunction returns the outermost function without arguments in an error's context, or "". Our statements call
// no such function themselves, so it belongs to an event trigger. The server translates the context, so this relies
// only on the name of the language, and not on other words or their order.
func triggerFunction(where string) string {
	for _, line := range slices.Backward(strings.Split(where, "\n")) {
		if name := functionCall.FindString(line); name != "" && strings.Contains(line, "PL/pgSQL") {
			return name
		}
	}
	return ""
}

// blameTrigger adds the cure to a statement's error, if that comes from an event trigger.
func blameTrigger(err error) error {
	if failure, ok := errors.AsType[*pgconn.PgError](err); ok {
		if function := triggerFunction(failure.Where); function != "" {
			return fmt.Errorf("an event trigger failed in %s: %w. %s", function, err, triggerCure)
		}
	}
	return err
}

// blameLoginTrigger does the same for a connection's error, which has a context only if a login trigger has run.
func blameLoginTrigger(err error) error {
	failure, ok := errors.AsType[*pgconn.PgError](err)
	if !ok || failure.Where == "" {
		return err
	}
	function := cmp.Or(triggerFunction(failure.Where), "its function")
	return fmt.Errorf("a login event trigger failed in %s: %w. %s", function, failure, triggerCure)
}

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
	err = p.beginTrial(ctx, model, append(alteringDefaults(model, clauses), "DROP OWNED BY "+pgQuote(model)))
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

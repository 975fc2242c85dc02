package console

import (
	"context"
	"errors"
	"net/url"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
)

// A page is a heading, an optional form, and parts that load side by side.
type page struct {
	// path is one segment, such as "agents". Arguments go into the query, so that every link is relative and no
	// template needs the session's secret prefix.
	path  string
	title string
	// nav is the path of the navigation item that the page belongs to, if that is not its own.
	nav string
	// subject is the query parameter that names what the page is about. It appears below the title.
	subject string
	// named says that the first part loads the subject, whose name then takes the place of its ID.
	named bool
	// form names a template above the parts, whose dot is the url.Values of the query. It is never rendered again, so
	// what the operator types stays.
	form  string
	parts []part
}

// A part is a section of a page. It loads, fails and is refreshed alone.
type part struct {
	// name is the template, whose dot is what load returned, and the ID of the section.
	name  string
	title string
	// half lets the part share a row with its neighbour on a wide screen.
	half bool
	// on lists the kinds of change after which the part is loaded again.
	on []kind
	// load MUST only read, and MUST limit what it returns. It wraps identity.ErrInvalid for a bad query.
	load func(ctx context.Context, r request) (any, error)
	// outdated, if set, reports a change that no kind covers. It blocks until data is out of date or ctx ends.
	outdated func(ctx context.Context, r request, data any)
	// costly gives a part that asks every member more time to load, and longer pauses between loads.
	costly bool
}

// A request is what a part is loaded with.
type request struct {
	conn  grpc.ClientConnInterface
	check func(context.Context) (*adminv1.ExamineResponse, error) // Config.Check
	query url.Values
}

// A kind is a kind of change that the member reports.
type kind string

const (
	onEntries     kind = "entries"
	onAgents      kind = "agents"
	onKube        kind = "kube-clusters"
	onMembers     kind = "members"
	onAuthorities kind = "authorities"
	onRotation    kind = "rotation"
	onFederation  kind = "federation"
	onRules       kind = "intentions"
	onSecrets     kind = "secrets"
	onRefusals    kind = "refusals"
	onAudit       kind = "audit"
	onSeal        kind = "seal"
	onDatabases   kind = "databases"
	onRevocations kind = "revocations"
	onRoles       kind = "roles"
	// onTime is for what no member reports, such as free disk space: it happens a minute after each load.
	onTime kind = "time"
)

type navItem struct{ Path, Title string }

var navigation = []navItem{
	{"overview", "Overview"}, {"search", "Identities"}, {"entries", "Entries"}, {"agents", "Agents"},
	{"services", "Services"}, {"rules", "Intentions"}, {"secrets", "Secrets"}, {"federation", "Federation"},
	{"acme", "ACME"}, {"revocations", "Revocations"}, {"teams", "Scopes"}, {"audit", "Audit"},
}

// A failure is what the template "failure" shows in place of a part.
// A part that knows more than the error's code tells wraps one in its error.
type failure struct {
	Title, Detail, Todo string
	// Folded hides the detail until it is asked for, because it may be only gRPC's account of a broken connection.
	Folded bool
}

func (f *failure) Error() string { return f.Title }

// explain puts an error into words. A part that can do without one of its calls passes the result to "failure" itself.
func explain(err error) *failure {
	if err == nil {
		return nil
	}
	if f, ok := errors.AsType[*failure](err); ok {
		return f
	}
	f := &failure{Detail: status.Convert(err).Message(), Folded: isUnanswered(codeOf(err))}
	switch codeOf(err) {
	case codes.PermissionDenied:
		f.Title, f.Todo = "Your role does not allow this", "Ask a security admin for the role."
		if errors.Is(api.FromStatus(err), errcode.ErrClusterWideCall) { // nothing is wrong, and a wider role is no cure
			return &failure{Title: "This is outside your scope", Todo: "It needs a cluster-wide role."}
		}
	case codes.Unauthenticated:
		f.Title, f.Todo = "The member does not accept your credentials", "Start countersign console with valid ones."
	case codes.Unimplemented:
		f.Title, f.Todo = "The member's version is too old for this section",
			"Upgrade the member, or connect to a newer one with --member."
	case codes.Unavailable:
		f.Title, f.Todo = "The member cannot answer", "Check that it is running, and that its cluster has a leader."
	case codes.DeadlineExceeded:
		f.Title, f.Todo = "The member did not answer in time", "Check that it is running, and is not overloaded."
	case codes.ResourceExhausted:
		f.Title, f.Todo = "The member is rate limiting your requests", "Reload the page in a moment."
	case codes.NotFound:
		f.Title = "Not found"
	case codes.InvalidArgument:
		f.Title = "This request is not valid"
	default:
		f.Title, f.Todo = "This section could not be loaded", "Reload the page."
	}
	return f
}

func isUnanswered(code codes.Code) bool {
	return code == codes.Unavailable || code == codes.DeadlineExceeded
}

// codeOf classifies a member's error, and one that arose here before a call.
func codeOf(err error) codes.Code {
	if s, ok := status.FromError(err); ok {
		return s.Code()
	}
	for sentinel, code := range map[error]codes.Code{
		context.DeadlineExceeded: codes.DeadlineExceeded, identity.ErrUnavailable: codes.Unavailable,
		identity.ErrUnauthenticated: codes.Unauthenticated, identity.ErrDenied: codes.PermissionDenied,
		identity.ErrNotFound: codes.NotFound, identity.ErrInvalid: codes.InvalidArgument,
	} {
		if errors.Is(err, sentinel) {
			return code
		}
	}
	return codes.Unknown
}

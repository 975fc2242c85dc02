package console

import (
	"context"
	"errors"
	"net/url"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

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
	// form names a template above the parts, whose dot is the url.Values of the query. It is never rendered again, so
	// what the operator types stays.
	form  string
	parts []part
}

// A part is a section of a page. It loads, fails and is refreshed alone.
type part struct {
	// name is the template, whose dot is what load returned, and the ID of the section. A part that several pages
	// share is loaded once for each query.
	name  string
	title string
	// half lets the part share a row with its neighbour on a wide screen.
	half bool
	// on lists the kinds of change after which the part is loaded again.
	on []kind
	// load MUST only read, and MUST limit what it returns. It wraps identity.ErrInvalid for a bad query.
	load func(ctx context.Context, r request) (any, error)
}

// A request is what a part is loaded with.
type request struct {
	conn  grpc.ClientConnInterface
	query url.Values
}

// A kind is a kind of change that the member reports.
type kind string

const (
	onEntries     kind = "entries"
	onAgents      kind = "agents"
	onKube        kind = "kube"
	onMembers     kind = "members"
	onAuthorities kind = "authorities"
	onRotation    kind = "rotation"
	onFederation  kind = "federation"
	onRules       kind = "rules"
	onServices    kind = "services"
	onSecrets     kind = "secrets"
	onRefusals    kind = "refusals"
	// onTime is for what no member reports, such as traffic and free disk space: it happens once a minute.
	onTime kind = "time"
)

type navItem struct{ Path, Title string }

var navigation = []navItem{
	{"overview", "Overview"}, {"search", "Identities"}, {"agents", "Agents"}, {"services", "Services"},
	{"rules", "Rules"}, {"secrets", "Secrets"}, {"federation", "Federation"}, {"audit", "Audit"},
}

// A failure is what the template "failure" shows in place of a part.
type failure struct{ Title, Detail, Todo string }

// explain puts an error into words. A part that can do without one of its calls passes the result to "failure" itself.
func explain(err error) *failure {
	if err == nil {
		return nil
	}
	s := status.Convert(err)
	f := &failure{Detail: s.Message()}
	switch code := s.Code(); {
	case code == codes.PermissionDenied:
		f.Title, f.Todo = "Your role does not allow this", "Ask a security admin for the role."
	case code == codes.Unauthenticated:
		f.Title, f.Todo = "The member does not accept your credentials", "Start countersign console with valid ones."
	case code == codes.Unimplemented:
		f.Title, f.Todo = "This member is too old for this part", "Upgrade it, or name a newer one with --member."
	case code == codes.Unavailable:
		f.Title, f.Todo = "The member cannot answer", "Name another with --member. Without a leader, add --stale."
	case code == codes.DeadlineExceeded || errors.Is(err, context.DeadlineExceeded):
		f.Title, f.Todo = "The member did not answer in time", "Reload the page, or allow more time with --timeout."
	case code == codes.ResourceExhausted:
		f.Title, f.Todo = "The member is limiting your calls", "Reload the page in a moment."
	case code == codes.NotFound || errors.Is(err, identity.ErrNotFound):
		f.Title = "Not found"
	case code == codes.InvalidArgument || errors.Is(err, identity.ErrInvalid):
		f.Title = "This request is not valid"
	default:
		f.Title, f.Todo = "This part could not be loaded", "Reload the page."
	}
	return f
}

package console

import (
	"context"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/auditwords"
)

// changesOf returns the actions that change an entry or an intention.
func changesOf(noun string) []string {
	return []string{"admin.create_" + noun, "admin.update_" + noun, "admin.delete_" + noun}
}

// whyGone adds to the error for an entry or an intention that was not found when it expired or was deleted. Members
// remove an expired record within about a minute, and from then on only the audit log knows of it.
func (r request) whyGone(ctx context.Context, noun, id string, err error) error {
	if codeOf(err) != codes.NotFound {
		return err
	}
	res, searchErr := adminv1.NewInsightClient(r.conn).ListEvents(ctx,
		&adminv1.ListEventsRequest{Subject: id, Actions: changesOf(noun), Outcome: "ok"})
	if searchErr != nil {
		return err
	}

	why := &failure{Detail: strings.Join(res.Gaps, ". ")}
	switch deleted, expires := auditwords.EndOf(id, res.Events); {
	case !deleted.IsZero():
		why.Title = fmt.Sprintf("This %s was deleted at %s", noun, deleted.UTC().Format(time.RFC3339))
	case !expires.IsZero() && expires.Before(time.Now()):
		why.Title = fmt.Sprintf("This %s expired at %s", noun, expires.UTC().Format(time.RFC3339))
		why.Todo = "If you still need it, create it again."
	default:
		why.Title, why.Todo = "Not found", "The recent audit records do not say whether it expired or was deleted."
		why.Detail = strings.Join(append([]string{status.Convert(err).Message()}, res.Gaps...), ". ")
	}
	return fmt.Errorf("%w: %w", err, why)
}

package rulefile

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"google.golang.org/grpc/metadata"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/callmeta"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
)

// Result is a rule that a member has stored or deleted, or would in a dry run.
type Result struct {
	identity.Intention
	Warnings []string `json:"warnings,omitempty"`
}

// Put creates a rule or, if it has a revision, replaces that revision. A concurrent change makes it fail.
func Put(ctx context.Context, c adminv1.IntentionsClient, r *identity.Intention) (Result, error) {
	put, warnings := c.CreateIntention, []string(nil)
	if r.Revision != 0 {
		put, warnings = c.UpdateIntention, ManagedWarning(r.ManagedBy)
	}
	res, err := put(ctx, &adminv1.PutIntentionRequest{Intention: api.IntentionToWire(r)})
	if err != nil {
		return Result{}, err
	}
	warnings = slices.DeleteFunc(warnings, func(w string) bool { return slices.Contains(res.Warnings, w) })
	return Result{
		Intention: api.IntentionFromWire(res.Intention), Warnings: append(res.Warnings, warnings...),
	}, nil
}

// Update is Put for a person's edit of old. If that would deny more on a managed rule, it creates a deny without an
// owner instead, and leaves the rule as it is. The manager would otherwise lift the deny at its next run.
func Update(ctx context.Context, c adminv1.IntentionsClient, old, r *identity.Intention) (Result, error) {
	if old.ManagedBy == "" || !intention.DeniesMore(r, old, time.Now()) {
		return Put(ctx, c, r)
	}

	deny := *r
	deny.ID, deny.ManagedBy, deny.Revision, deny.CreatedAt = "", "", 0, time.Time{}
	if old.Action == identity.Allow { // overriding that allow is the purpose
		ctx = metadata.AppendToOutgoingContext(ctx, callmeta.AcceptHeader, string(warning.DenyOverrides))
	}
	return Put(ctx, c, &deny)
}

// Delete deletes a rule. A dry run fails where the deletion would.
func Delete(ctx context.Context, c adminv1.IntentionsClient, id string, dry bool) (Result, error) {
	remove := c.DeleteIntention
	if dry {
		remove = c.GetIntention
	}
	r, err := remove(ctx, &adminv1.IntentionRequest{Id: id})
	if dry && errors.Is(api.FromStatus(err), identity.ErrNotFound) {
		err = fmt.Errorf("deleting the intention: %w", api.FromStatus(err))
	}
	if dry && err == nil { // a reader may get a rule, but a preview needs the role that deleting needs
		_, refused := c.PreviewIntention(ctx, &adminv1.PutIntentionRequest{Intention: r})
		if errors.Is(api.FromStatus(refused), identity.ErrDenied) {
			err = refused
		}
	}
	return Result{Intention: api.IntentionFromWire(r), Warnings: ManagedWarning(r.GetManagedBy())}, err
}

// PreviewDeletion asks a member who would gain and who would lose by the deletion of a rule.
func PreviewDeletion(ctx context.Context, c adminv1.PreviewClient, id string) (*adminv1.PreviewResponse, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := c.ChangeIntentions(ctx)
	if err != nil {
		return nil, err
	}
	// After io.EOF the member has ended the call, and Recv says why.
	if err := stream.Send(&adminv1.IntentionChange{DeleteId: id}); err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	if err := stream.CloseSend(); err != nil {
		return nil, err
	}
	return stream.Recv()
}

// ManagedWarning warns that the manager of a rule, if it has one, undoes changes to it.
func ManagedWarning(manager string) []string {
	if manager == "" {
		return nil
	}
	return []string{"it is managed by " + manager + ", which puts it back as it was: change that instead"}
}

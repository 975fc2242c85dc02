package console

import (
	"context"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

// No call in this file returns a secret's value.

func loadSecrets(ctx context.Context, r request) (any, error) {
	req := &adminv1.ListSecretsRequest{Prefix: r.field("path"), PageSize: pageRows, PageToken: r.field("after")}
	res, err := adminv1.NewSecretsClient(r.conn).ListSecrets(ctx, req)
	return listing[*adminv1.SecretInfo]{
		Rows: res.GetSecrets(), Pager: r.pager("secrets", "after", res.GetNextPageToken()), Filtered: req.Prefix != "",
	}, err
}

// loadPolicies pages within the member's pages, whose size cannot be chosen.
func loadPolicies(ctx context.Context, r request) (any, error) {
	req := &adminv1.ListSecretPoliciesRequest{Prefix: r.field("path"), PageToken: r.field("policies")}
	res, err := adminv1.NewSecretsClient(r.conn).ListSecretPolicies(ctx, req)
	rows, skip := window(res.GetPolicies(), r.field("skip"), pageRows)
	token := req.PageToken
	if skip == "" {
		token = res.GetNextPageToken()
	}
	return listing[*adminv1.SecretPolicy]{
		Rows: rows, Pager: r.pager("secrets", "policies", token, "skip", skip), Filtered: req.Prefix != "",
	}, err
}

type secretView struct {
	*adminv1.ShowSecretResponse
	Pager pager
	// Asker is the identity in the form, and Access says whether it may read the secret.
	Asker   string
	Access  *adminv1.CheckSecretAccessResponse
	Failure *failure
}

func loadSecret(ctx context.Context, r request) (any, error) {
	name, err := r.named("name")
	if err != nil {
		return nil, err
	}
	client := adminv1.NewSecretsClient(r.conn)
	res, err := client.ShowSecret(ctx, &adminv1.SecretRequest{Name: name})
	if err != nil {
		return nil, err
	}
	v := secretView{ShowSecretResponse: res, Asker: r.field("id")}
	slices.Reverse(res.Versions)
	var next string
	res.Policies, next = window(res.Policies, r.field("policies"), pageRows)
	v.Pager = r.pager("secret", "policies", next)
	if v.Asker != "" {
		v.Access, err = client.CheckSecretAccess(ctx,
			&adminv1.CheckSecretAccessRequest{Name: name, Ids: []string{v.Asker}})
		v.Failure = explain(err)
	}
	return v, nil
}

type secretUses struct {
	listing[*adminv1.SecretUse]
	Name  string
	Since time.Duration

	Holders     []*adminv1.SecretHolder
	MoreHolders int
}

// loadSecretUses does not need the secret, so an auditor also sees who read one that has been destroyed.
func loadSecretUses(ctx context.Context, r request) (any, error) {
	name, err := r.named("name")
	if err != nil {
		return nil, err
	}
	since, err := r.lookBack(24 * time.Hour)
	if err != nil {
		return nil, err
	}
	res, err := adminv1.NewSecretsClient(r.conn).ListSecretUses(ctx,
		&adminv1.ListSecretUsesRequest{Name: name, Since: durationpb.New(since)})
	rows, next := window(res.GetUses(), r.field("skip"), pageRows)
	uses := listing[*adminv1.SecretUse]{Rows: rows, Pager: r.pager("secret", "skip", next), Gaps: res.GetGaps()}
	uses.Gaps = append(uses.Gaps, res.GetSilent()...)
	holders, _ := window(res.GetHolders(), "", pageRows)
	return secretUses{uses, name, since, holders, len(res.GetHolders()) - len(holders)}, err
}

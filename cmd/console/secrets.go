package console

import (
	"context"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/secretlist"
)

// No call in this file returns a secret's value.

func loadSecrets(ctx context.Context, r request) (any, error) {
	filter := r.field("path")
	prefixes := secretlist.Prefixes(filter)
	if r.field("after") != "" { // the first page had the secret with exactly that name
		prefixes = prefixes[len(prefixes)-1:]
	}

	out := listing[*adminv1.SecretInfo]{Filtered: filter != ""}
	for _, prefix := range prefixes {
		res, err := adminv1.NewSecretsClient(r.conn).ListSecrets(ctx,
			&adminv1.ListSecretsRequest{Prefix: prefix, PageSize: pageRows, PageToken: r.field("after")})
		if err != nil {
			return nil, err
		}
		out.Rows, out.Pager = append(out.Rows, res.Secrets...), r.pager("secrets", "after", res.NextPageToken)
	}
	return out, nil
}

func loadPolicies(ctx context.Context, r request) (any, error) {
	filter := r.field("path")
	page := func(req *adminv1.ListSecretPoliciesRequest) (*adminv1.ListSecretPoliciesResponse, error) {
		return adminv1.NewSecretsClient(r.conn).ListSecretPolicies(ctx, req)
	}
	all, err := secretlist.Policies(filter, page)
	rows, next := window(all, r.field("skip"), pageRows)
	return listing[*adminv1.SecretPolicy]{
		Rows: slices.Clone(rows), Pager: r.pager("secrets", "skip", next), Filtered: filter != "",
	}, err
}

type secretView struct {
	*adminv1.ShowSecretResponse
	Name string
	// Reserved says that the name is that of a database or a transit key, which has policies but no stored versions.
	Reserved bool
	Pager    pager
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
	res, err := showSecret(ctx, client, name)
	if err != nil {
		return nil, err
	}
	v := secretView{ShowSecretResponse: res, Name: name, Reserved: isReserved(name), Asker: r.field("id")}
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

// isReserved is secret.Reserved. The console may not import that package, which handles the secrets' values.
func isReserved(name string) bool {
	return strings.HasPrefix(name, "database/") || strings.HasPrefix(name, "transit/")
}

// showSecret returns only the policies of a name under which no value is stored.
func showSecret(ctx context.Context, client adminv1.SecretsClient, name string) (*adminv1.ShowSecretResponse, error) {
	if !isReserved(name) {
		res, err := client.ShowSecret(ctx, &adminv1.SecretRequest{Name: name})
		if codeOf(err) != codes.NotFound {
			return res, err
		}
	}

	res, err := client.ListSecretPolicies(ctx, &adminv1.ListSecretPoliciesRequest{Prefix: name})
	shown := &adminv1.ShowSecretResponse{Policies: res.GetPolicies()}
	if res.GetNextPageToken() != "" {
		shown.OmittedPolicies = 1 // at least
	}
	return shown, err
}

// policyLink returns the page of what a policy covers, which is one name or all names with a prefix.
func policyLink(prefix string) string {
	if strings.HasSuffix(prefix, "/") {
		return link("secrets", "path", strings.TrimPrefix(prefix, "/"))
	}
	return link("secret", "name", prefix)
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

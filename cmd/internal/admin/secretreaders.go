package admin

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/secrets/secret"
)

// addReaders names, in the dry run of secret destroy, the workloads that the policies allow to read the secret.
func (a *admin) addReaders(cmd *cobra.Command, args []string, preview *adminv1.PreviewResponse) {
	name := args[0]
	var shown *adminv1.ShowSecretResponse
	err := a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) (err error) {
		shown, err = adminv1.NewSecretsClient(conn).ShowSecret(ctx, &adminv1.SecretRequest{Name: name})
		return err
	})
	// After a restore, the copies of a secret can be destroyed although the cluster no longer has the secret.
	if err != nil && !errors.Is(err, identity.ErrNotFound) {
		preview.Warnings = append(preview.Warnings, fmt.Sprintf("cannot list who may read the secret: %v", err))
	}
	lost := "secret " + name
	if version := cmd.Flag("version"); version.Changed {
		lost = fmt.Sprintf("version %s of %s", version.Value, lost)
	}
	for _, p := range readPolicies(name, shown.GetPolicies()) {
		loss := fmt.Sprintf("%s would no longer be able to read %s (allowed by the policy on %s)", p.ID, lost, p.Prefix)
		preview.Effects = append(preview.Effects, loss)
		preview.Losses = append(preview.Losses, loss)
	}
	preview.Effects = append(preview.Effects,
		"To see who has read the secret recently, run: `countersign secret uses "+shellword.Quote(name)+
			flagsFor(cmd, "uses")+"`")
}

// readPolicies returns the policies that allow reading a secret, without those that a deny or a guard overrules
// entirely.
func readPolicies(name string, covering []*adminv1.SecretPolicy) (allowing []secret.Policy) {
	var all []secret.Policy
	for _, p := range covering {
		policy := secret.Policy{Prefix: p.Prefix, ID: identity.Pattern(p.Id), Deny: p.Deny, Guarded: p.Guarded}
		if slices.Contains(p.Can, string(secret.Read)) {
			policy.Can = []secret.Capability{secret.Read}
		}
		all = append(all, policy)
	}
	index := secret.NewPolicies(all...)
	for _, p := range all {
		// An ID that no narrower policy is likely to name stands for the whole pattern.
		someID := strings.Replace(string(p.ID), "*", "_", 1)
		decision := index.Decide([]string{someID}, name, secret.Read)
		if !p.Deny && len(p.Can) > 0 && decision.Allowed && (p.Guarded || !decision.Guarded) {
			allowing = append(allowing, p)
		}
	}
	return allowing
}

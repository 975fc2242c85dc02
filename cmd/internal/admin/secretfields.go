package admin

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/secrets/secretfield"
)

// maxNamedFields bounds the names in a warning.
const maxNamedFields = 5

// newestVersion returns nil for a secret that does not exist. Unlike a get, it then leaves no refusal in the audit log.
func newestVersion(ctx context.Context, c adminv1.SecretsClient, name string) (*adminv1.SecretInfo, error) {
	res, err := c.ListSecrets(ctx, &adminv1.ListSecretsRequest{Prefix: name})
	for _, s := range res.GetSecrets() {
		if s.Name == name {
			return s, nil
		}
	}
	return nil, err
}

// checkFields warns if a put takes a field away from programs. With --strict it refuses such a put, and makes any other
// conditional on the version that it has compared.
//
// The comparison is an ordinary get, which the member authorizes and audits. It needs the same role as the put.
func checkFields(ctx context.Context, cmd *cobra.Command, c adminv1.SecretsClient, req *secretv1.PutRequest) error {
	newest, err := newestVersion(ctx, c, req.Name)
	if status.Code(err) == codes.Unavailable { // the put would only wait for a leader again
		return err
	} else if err != nil {
		return notCompared(ctx, cmd, err)
	}
	version := newest.GetVersion()
	if req.IfVersion != nil && *req.IfVersion != version {
		return nil // the put reports the conflict
	}
	if req.IfVersion == nil && callsStrictly(cmd) {
		req.IfVersion = &version
	}
	if newest == nil || newest.Expired {
		return nil
	}
	previous, err := c.GetSecret(ctx, &secretv1.GetRequest{Name: req.Name, Version: version})
	if err != nil {
		return notCompared(ctx, cmd, err)
	}
	defer clear(previous.Value)
	lost := secretfield.Lost(previous.Value, req.Value)
	if len(lost) == 0 {
		return nil
	}
	lacks := "lacks"
	if fields, err := secretfield.Parse(req.Value); err != nil {
		lacks = "is not a valid JSON object, so it lacks"
	} else if slices.ContainsFunc(lost, fields.Has) {
		lacks = "has text that is not UTF-8, which counts as missing. It lacks"
	}
	return warnWithPreview(cmd, fmt.Sprintf("the new value %s %s of version %d. A program that selects a missing "+
		"field cannot start. Each version replaces the whole value, so include every field that is still in use",
		lacks, nameFields(lost), version))
}

// notCompared lets a put go on unless it is strict, because a version that cannot be read must stay replaceable.
func notCompared(ctx context.Context, cmd *cobra.Command, err error) error {
	if callsStrictly(cmd) || ctx.Err() != nil {
		return err
	}
	switch status.Code(err) {
	case codes.PermissionDenied, codes.Unauthenticated, codes.InvalidArgument:
		// The put fails for the same reason, and is then in the audit log under its own name.
		return nil
	default:
		return warnWithPreview(cmd, "cannot check whether the new value lacks a field of the previous version: "+
			status.Convert(err).Message())
	}
}

func nameFields(names []string) string {
	var quoted []string
	for _, name := range names[:min(len(names), maxNamedFields)] {
		quoted = append(quoted, fmt.Sprintf("%.40q", name))
	}
	text := prose.Plural(len(names), "the field ", "the fields ") + strings.Join(quoted, ", ")
	if more := len(names) - len(quoted); more > 0 {
		text += fmt.Sprintf(" and %d more", more)
	}
	return text
}

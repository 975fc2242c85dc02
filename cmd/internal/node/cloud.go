package node

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"

	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/run/cloud"
	"countersign.io/countersign/identity"
)

// cloudFlags are those of every cloud. There is no -o, because each cloud's tools prescribe the output.
type cloudFlags struct {
	workload
	id string
}

func cloudCommand() *cobra.Command {
	c := &cloudFlags{}
	cmd := &cobra.Command{Use: "cloud", Short: "Use a JWT-SVID to log in to AWS, Google Cloud or Azure (preview)"}
	c.connectionFlags(cmd)
	c.direct.flags(cmd, cmd.PersistentFlags())
	cmd.PersistentFlags().StringVar(&c.id, "id", "", "the SPIFFE ID to use (default the caller's first identity)")
	cli.ReadFlags(cmd.PersistentFlags(), cli.AsID, "id")
	_ = cmd.RegisterFlagCompletionFunc("id", c.completeIDs)
	cmd.AddCommand(c.aws(), c.google(), c.azure())
	return cmd
}

func (c *cloudFlags) token(ctx context.Context, audience string) (cloud.Token, error) {
	if audience == "" {
		return cloud.Token{}, fmt.Errorf("%w: --audience is required. Set it to the audience that the cloud provider "+
			"expects", identity.ErrInvalid)
	}
	rows, err := c.jwts(ctx, &c.direct, []string{audience}, c.id)
	if err != nil {
		return cloud.Token{}, err
	}
	if len(rows) == 0 {
		return cloud.Token{}, fmt.Errorf("%w: the response contains no JWT-SVID", identity.ErrUnavailable)
	}
	return cloud.Parse(rows[0].Token)
}

func (c *cloudFlags) aws() *cobra.Command {
	var role cloud.AWSRole
	var audience string
	cmd := &cobra.Command{
		Use: "aws --role-arn ARN", Short: "Print temporary AWS credentials, as a credential_process",
		Args: cobra.NoArgs,
		Long: `Exchange a JWT-SVID for the temporary credentials of an IAM role, and print them in the format that the
AWS CLI and SDKs expect from a credential_process. docs/previews/cloud-logins.md is the guide.`,
		Example: "  countersign-agent cloud aws --role-arn arn:aws:iam::123456789012:role/shop --region eu-central-1",
		RunE: func(cmd *cobra.Command, _ []string) error {
			role.Region = cmp.Or(role.Region, os.Getenv("AWS_REGION"), os.Getenv("AWS_DEFAULT_REGION"))
			role.URL = cmp.Or(role.URL, os.Getenv("AWS_ENDPOINT_URL_STS"))
			if _, err := role.Endpoint(); err != nil { // before a token is issued
				return err
			}
			t, err := c.token(cmd.Context(), audience)
			if err != nil {
				return err
			}
			ctx, cancel := context.WithTimeout(cmd.Context(), c.timeout)
			defer cancel()
			credentials, err := role.Assume(ctx, t)
			if err != nil {
				return err
			}
			return json.NewEncoder(cmd.OutOrStdout()).Encode(credentials)
		},
	}
	f := cmd.Flags()
	f.StringVar(&role.ARN, "role-arn", "", "the IAM role to assume")
	f.StringVar(&audience, "audience", cloud.AWSAudience, "an audience of the OIDC provider in IAM")
	f.StringVar(&role.SessionName, "session-name", "", "the session's name in CloudTrail (default from the SPIFFE ID)")
	f.DurationVar(&role.Duration, "duration", 0, "lifetime of the credentials, from 15m to 12h (default 1h)")
	f.StringVar(&role.Region, "region", "",
		"the region whose STS to ask (default $AWS_REGION, $AWS_DEFAULT_REGION, or the global endpoint)")
	f.StringVar(&role.URL, "sts-url", "", "the URL of STS, instead of the region's (default $AWS_ENDPOINT_URL_STS)")
	return cmd
}

func (c *cloudFlags) google() *cobra.Command {
	var audience string
	cmd := &cobra.Command{
		Use: "google", Short: "Print a JWT-SVID as Google Cloud's executable-sourced credential", Args: cobra.NoArgs,
		Long: `Print a JWT-SVID in the format that gcloud and Google's client libraries expect from an
executable-sourced credential. They run this command, and exchange the token.
docs/previews/cloud-logins.md is the guide.`,
		Example: "  countersign-agent cloud google --audience " +
			"//iam.googleapis.com/projects/123456/locations/global/workloadIdentityPools/spiffe/providers/countersign",
		RunE: func(cmd *cobra.Command, _ []string) error {
			t, err := c.token(cmd.Context(), cmp.Or(audience, os.Getenv("GOOGLE_EXTERNAL_ACCOUNT_AUDIENCE")))
			return errors.Join(err, json.NewEncoder(cmd.OutOrStdout()).Encode(cloud.ForGoogle(t, err)))
		},
	}
	cmd.Flags().StringVar(&audience, "audience", "",
		"an audience of the pool's provider (default $GOOGLE_EXTERNAL_ACCOUNT_AUDIENCE, which the libraries set)")
	return cmd
}

func (c *cloudFlags) azure() *cobra.Command {
	var audience string
	cmd := &cobra.Command{
		Use: "azure", Short: "Print a JWT-SVID for a federated credential of Microsoft Entra ID", Args: cobra.NoArgs,
		Long: `Print a JWT-SVID for az login --federated-token, or for a client assertion. The trust domain must sign with RS256.
docs/previews/cloud-logins.md is the guide.`,
		Example: "  countersign-agent cloud azure",
		RunE: func(cmd *cobra.Command, _ []string) error {
			t, err := c.token(cmd.Context(), audience)
			if err != nil {
				return err
			}
			if err := t.CheckAzure(); err != nil {
				return err
			}
			_, err = fmt.Fprintln(cmd.OutOrStdout(), t.Raw)
			return err
		},
	}
	cmd.Flags().StringVar(&audience, "audience", cloud.AzureAudience, "the audience of the federated credential")
	return cmd
}

package node

import (
	"errors"
	"fmt"
	"net/url"
	"strings"

	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/localsocket"
	runkms "countersign.io/countersign/cmd/internal/run/kms"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

// kubeadmCA is where kubeadm keeps the API server's CA certificate.
const kubeadmCA = "/etc/kubernetes/pki/ca.crt"

func kmsCommand() *cobra.Command {
	var c runkms.Config
	var listen, agent, clusterCA string
	cmd := &cobra.Command{
		Use: "kms --key NAME --listen URI", Short: "Encrypt a Kubernetes cluster's Secrets with a transit key",
		Long: `Serve the KMS v2 API to a Kubernetes API server on this machine, until interrupted.

The provider uses the key as a workload of this machine's agent, so a policy must let it encrypt and decrypt. Only root
and the provider's own user can connect to it.
docs/secrets/kubernetes.md#encrypt-kubernetes-own-secrets has the set-up.`,
		Example: "  countersign-agent kms --key kube --listen unix:///run/countersign-kms/kms.sock",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) (err error) {
			if c.Key == "" || strings.HasPrefix(c.Key, secret.TransitPrefix) {
				return fmt.Errorf("%w: --key is missing or invalid. Give the name of a transit key (an encryption "+
					"key that the members store), without the prefix %s",
					identity.ErrInvalid, secret.TransitPrefix)
			}
			if err := secret.CheckName(secret.TransitPrefix + c.Key); err != nil {
				return fmt.Errorf("--key: %w", err)
			}
			u, err := url.Parse(listen)
			if err != nil || u.Scheme != "unix" || localsocket.CheckEndpoint(listen) != nil {
				return fmt.Errorf("%w: --listen %q must have the form unix:///absolute/path, as in the "+
					"EncryptionConfiguration",
					identity.ErrInvalid, listen)
			}
			if c.ClusterCAs, err = runkms.ReadClusterCAs(clusterCA, !cmd.Flags().Changed("cluster-ca")); err != nil {
				return err
			}
			if c.Agent, err = endpoint(agent); errors.Is(err, identity.ErrUnavailable) { // it may still be starting
				c.Agent = "unix://" + config.DefaultAgentSocket
			} else if err != nil {
				return err
			}
			c.Socket, c.Log = u.Path, cli.Logger(cmd.ErrOrStderr(), config.Log{Level: "info"})
			return runkms.Run(cmd.Context(), c)
		},
	}
	f := cmd.Flags()
	f.StringVar(&c.Key, "key", "", "the name of the transit key")
	f.StringVar(&listen, "listen", "", "the socket for the API server: unix:///PATH")
	f.StringVar(&agent, "endpoint", "", endpointHelp)
	f.StringVar(&clusterCA, "cluster-ca", kubeadmCA,
		"the API server's CA certificate; members use it to check that they do not run in the cluster being encrypted")
	cli.ReadFlags(f, cli.AsEndpoint, "endpoint")
	cli.Service(cmd)
	return cmd
}

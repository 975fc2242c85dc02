//go:build !nocontroller

package controller

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"
	"k8s.io/client-go/rest"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/ca/federation"
	"countersign.io/countersign/config"
	"countersign.io/countersign/controller"
	"countersign.io/countersign/deploy"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/member/control"
)

// follow runs the controller with settings that Run has checked.
func follow(ctx context.Context, conn grpc.ClientConnInterface, c Config, rc *rest.Config, spire config.SPIRE) error {
	definitions, err := deploy.Definitions()
	if err != nil {
		return err
	}
	cfg := controller.Config{
		REST: rc, Cluster: c.Cluster, Resources: true, Definitions: definitions, ParseBundle: federation.Parse,
		LeaderElection: c.LeaseNamespace,
		Subjects:       c.Subjects,
		SPIRE:          control.SPIREConfig(spire),
		Admin:          adminv1.NewAdminClient(conn),
		Preview:        adminv1.NewPreviewClient(conn),
		Federation:     adminv1.NewFederationClient(conn),
		Intentions:     adminv1.NewIntentionsClient(conn),
		Log:            c.Log,
	}
	if c.SecretSync {
		cfg.Secrets = remoteSecrets{adminv1.NewSecretSyncsClient(conn), func(ctx context.Context) error {
			_, err := fetchTrustDomain(ctx, cfg.Admin)
			return err
		}}
	}
	return startController(ctx, c.Version, cfg, func(ctx context.Context, k identity.KubeCluster) error {
		return kube.CheckSame(ctx, c.Kubeconfig, k)
	}, controller.Run)
}

// startController learns the trust domain, checks that the API server is the one registered under the cluster's name,
// and runs the controller.
func startController(ctx context.Context, version string, cfg controller.Config,
	check func(context.Context, identity.KubeCluster) error, run func(context.Context, controller.Config) error) error {
	err := untilReached(ctx, cfg.Log,
		"cannot reach any member. Check that --member names running members, and that an agent runs on this machine",
		func() (err error) {
			cfg.TrustDomain, err = fetchTrustDomain(ctx, cfg.Admin)
			return err
		})
	if err == nil {
		err = untilReached(ctx, cfg.Log, "cannot verify that this API server belongs to the Kubernetes cluster that "+
			"--cluster names",
			func() error {
				return checkRegistered(ctx, cfg.Admin, cfg.Cluster, check)
			})
	}
	if ctx.Err() != nil {
		return nil // the process was interrupted
	}
	if err != nil {
		return err
	}
	cfg.Log.Info("controller started", "kube_cluster", cfg.Cluster, "trust_domain", cfg.TrustDomain.Name(),
		"version", version)
	err = untilReached(ctx, cfg.Log, "cannot reach the Kubernetes API server", func() error { return run(ctx, cfg) })
	if ctx.Err() != nil && errors.Is(err, identity.ErrUnavailable) {
		return nil
	}
	return err
}

// untilReached retries f while it fails with ErrUnavailable, because this process may start before the members, the
// agent or the API server. It logs the error whenever that changes.
func untilReached(ctx context.Context, log *slog.Logger, lacking string, f func() error) error {
	ctx, giveUp := context.WithCancel(ctx)
	defer giveUp()
	start := task.Task{
		Name: "start the controller", Log: log, Message: lacking + "; trying again",
		Backoff: retry.Backoff{Min: controlRetryFirst, Max: controlRetryMost},
	}
	var err error
	start.Retry(ctx, func(ctx context.Context) error {
		err = f()
		if err != nil && !errors.Is(err, identity.ErrUnavailable) {
			giveUp()
		}
		return cmp.Or(err, ctx.Err())
	})
	return err
}

func fetchTrustDomain(ctx context.Context, c adminv1.AdminClient) (spiffeid.TrustDomain, error) {
	st, err := c.Status(ctx, &adminv1.Empty{})
	if err != nil {
		return spiffeid.TrustDomain{}, fmt.Errorf("asking a member: %w", api.FromStatus(err))
	}
	td, err := spiffeid.TrustDomainFromString(st.TrustDomain)
	if err != nil {
		return td, fmt.Errorf("%w: the member reported an invalid trust domain: %v", identity.ErrInvalid, err)
	}
	return td, nil
}

// withReportedIssuer adds the issuer that the cluster's API server reports to the members. It may have changed since
// the registration.
func withReportedIssuer(k *identity.KubeCluster, states []*adminv1.KubeClusterStatus) *identity.KubeCluster {
	for _, st := range states {
		if st.Name == k.Name && st.Issuer != "" && !slices.Contains(k.Issuers(), st.Issuer) {
			k.OtherIssuers = append(slices.Clone(k.OtherIssuers), st.Issuer)
		}
	}
	return k
}

// checkRegistered checks that a kube cluster is registered under the name, and that the API server belongs to it. Under
// another cluster's name, resources in this cluster would give identities to pods in that one.
func checkRegistered(ctx context.Context, c adminv1.AdminClient, name string,
	check func(context.Context, identity.KubeCluster) error) error {
	var names []string
	for page := (&adminv1.ListRequest{Status: true}); ; {
		res, err := c.ListKubeClusters(ctx, page)
		if err != nil {
			return fmt.Errorf("listing the Kubernetes clusters: %w", api.FromStatus(err))
		}
		for _, k := range res.KubeClusters {
			names = append(names, k.Name)
			if k.Name == name {
				if err := check(ctx, *withReportedIssuer(api.KubeClusterFromWire(k), res.Statuses)); err != nil {
					return fmt.Errorf("--cluster %s: %w", name, err)
				}
				return nil
			}
		}
		if page.PageToken = res.NextPageToken; page.PageToken == "" {
			break
		}
	}
	slices.Sort(names)
	return fmt.Errorf("%w: no Kubernetes cluster named %q is registered (registered clusters: %s). Correct "+
		"--cluster, or register the cluster first with \"countersign kube add %s\"",
		identity.ErrNotFound, name, strings.Join(names, ", "), name)
}

// These bound the backoff of a controller that cannot start. The API server may be down for a long time.
const (
	controlRetryFirst = time.Second
	controlRetryMost  = time.Minute
)

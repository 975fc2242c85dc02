package control

import (
	"context"
	"log/slog"

	"k8s.io/client-go/rest"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/config"
	"countersign.io/countersign/mesh/inject"
	"countersign.io/countersign/mesh/webhook"
)

// NewWebhook returns the mesh's webhook for the server of that name. Unlike Run, it is for every member.
func NewWebhook(k config.Kubernetes, name string, log *slog.Logger) *webhook.Webhook {
	m, cluster := k.Mesh, newClusterCache()
	cfg := webhook.Config{
		Listen: m.Listen, Name: name, Host: m.Service + "." + k.Namespace + ".svc", Configuration: m.Configuration,
		Proxy: inject.Settings{
			Image: m.Image, PullPolicy: m.PullPolicy, PullSecrets: m.PullSecrets, MetricsReaders: m.MetricsReaders,
			Requests: m.Resources.Requests.Map(), Limits: m.Resources.Limits.Map(), Cluster: cluster,
		},
		REST: func() (*rest.Config, error) { return kube.RESTConfig(k.Kubeconfig) }, Log: log,
		Tokens: inject.TokenSettings{Audience: m.Tokens.Audience, Sockets: m.Tokens.Sockets},
	}
	if !m.Tokens.Only {
		cfg.Watch = func(ctx context.Context, loaded func()) { cluster.run(ctx, k, log, loaded) }
	}
	return webhook.New(cfg)
}

package kube

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"net/url"
	"strconv"
	"strings"
	"sync"
)

// Callback is a Service that the API server itself calls.
type Callback struct {
	For                string // such as "the admission webhook policy.example.org"
	Namespace, Service string
	Port               uint16
}

// Small pages, because a CustomResourceDefinition can have a megabyte.
const (
	callbackPage     = "50"
	maxCallbackPages = 1000
)

// Callbacks asks the API server for the Services behind its admission webhooks, aggregated APIs and conversion
// webhooks. Even with an error, it returns those that it has found.
func (v *Verifier) Callbacks(ctx context.Context, cluster, kubeconfig string) (all []Callback, err error) {
	a := newAPIServer(v.cfg, cluster, kubeconfig)
	if joined := v.joinedAPI(cluster); joined != nil {
		a = joined
	}
	client, err := a.client()
	if err != nil {
		return nil, err
	}
	resources := [...]string{
		"validatingwebhookconfigurations.admissionregistration.k8s.io",
		"mutatingwebhookconfigurations.admissionregistration.k8s.io",
		"apiservices.apiregistration.k8s.io", "customresourcedefinitions.apiextensions.k8s.io",
	}
	var found [len(resources)][]Callback
	var faults [len(resources)]error
	var wg sync.WaitGroup
	for i, resource := range resources {
		wg.Go(func() { found[i], faults[i] = client.listCallbacks(ctx, resource) })
	}
	wg.Wait()
	for i, fault := range faults {
		if all = append(all, found[i]...); fault != nil && err == nil {
			err = a.failure(client, "listing the "+resources[i], "list on "+strings.Join(resources[:], ", "), fault, "")
		}
	}
	return all, err
}

// callbackTarget is a webhook's clientConfig, or the spec of an APIService.
type callbackTarget struct {
	URL     string
	Service struct {
		Namespace, Name string
		Port            uint16
	}
}

// callbackSource has the fields of all four kinds that name a Service.
type callbackSource struct {
	Metadata struct{ Name string }
	Webhooks []struct {
		Name         string
		ClientConfig callbackTarget
	}
	Spec struct {
		callbackTarget
		Conversion struct {
			Webhook struct{ ClientConfig callbackTarget }
		}
	}
}

func (c *apiClient) listCallbacks(ctx context.Context, resource string) (out []Callback, _ error) {
	plural, group, _ := strings.Cut(resource, ".")
	next := ""
	for range maxCallbackPages {
		data, err := c.whole.Get().AbsPath("/apis", group, "v1", plural).SetHeader("Accept", "application/json").
			Param("limit", callbackPage).Param("continue", next).DoRaw(ctx)
		var page struct {
			Metadata struct{ Continue string }
			Items    []callbackSource
		}
		if err == nil {
			err = json.Unmarshal(data, &page)
		}
		if err != nil {
			return out, err
		}
		for _, o := range page.Items {
			for _, w := range o.Webhooks {
				out = w.ClientConfig.appendTo(out, "the admission webhook "+w.Name)
			}
			out = o.Spec.appendTo(out, "the aggregated API "+o.Metadata.Name)
			out = o.Spec.Conversion.Webhook.ClientConfig.appendTo(out, "the conversion webhook of "+o.Metadata.Name)
		}
		if next = page.Metadata.Continue; next == "" {
			return out, nil
		}
	}
	return out, errors.New("the Kubernetes cluster has too many webhooks, API services or CRDs to list (too many " +
		"pages), so some were not checked")
}

// appendTo adds the target if it is a Service, named directly or by its DNS name.
func (t callbackTarget) appendTo(list []Callback, purpose string) []Callback {
	s := t.Service
	if u, err := url.Parse(t.URL); err == nil {
		if labels := strings.Split(u.Hostname(), "."); len(labels) > 2 && labels[2] == "svc" {
			port, _ := strconv.ParseUint(u.Port(), 10, 16) // zero if there is none
			s.Name, s.Namespace, s.Port = labels[0], labels[1], uint16(port)
		}
	}
	if s.Name == "" {
		return list
	}
	return append(list, Callback{For: purpose, Namespace: s.Namespace, Service: s.Name, Port: cmp.Or(s.Port, 443)})
}

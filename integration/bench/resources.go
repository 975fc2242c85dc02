package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/types"
	"sigs.k8s.io/controller-runtime/pkg/client"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/integration/bench/gauge"
	"countersign.io/countersign/integration/cluster"
)

const (
	resourcesKey = "resources"
	controllerID = "spiffe://" + trustDomain + "/edge/controller"
)

// crowd is many WorkloadIdentities on a real API server, and a controller of its own that follows them.
type crowd struct {
	*stage
	k     *kubeAPI
	login string // kubeconfig
	agent *cluster.Agent
	proc  *cluster.Process // the controller
}

// resources measures what thousands of WorkloadIdentities cost and how soon they are followed. It needs what make
// integration builds; without that the row says so, and nothing else suffers.
func (b *bench) resources(ctx context.Context, s *stage) error {
	r := b.result(resourcesKey)
	k, err := s.kubeAPIFor(ctx, r)
	if k == nil || err != nil {
		return err
	}
	defer k.close()
	c := &crowd{stage: s, k: k}
	if err := c.prepare(ctx); err != nil {
		return err
	}
	n := b.n(10_000, 500)
	if err := c.first(ctx, r, n); err != nil {
		return err
	}
	return c.changes(ctx, r)
}

// prepare registers the API server with the members, and lets the controller be an admin by its SVID.
func (c *crowd) prepare(ctx context.Context) (err error) {
	if _, err := c.c.Admin(ctx, "kube", "add", "kube", "--issuer", kubeIssuer, "--no-default-id",
		"--jwks-file", c.k.keysFile(),
		"--token-review", "--kubeconfig", c.k.admin); err != nil {
		return err
	}
	if c.login, err = c.k.login(ctx); err != nil {
		return err
	}
	if c.agent, err = c.nodeAgent(ctx); err != nil {
		return err
	}
	out, err := c.c.Admin(ctx, "agent", "list", "-o", "json")
	if err != nil {
		return err
	}
	var list struct{ Agents []struct{ ID string } }
	if err := json.Unmarshal([]byte(out), &list); err != nil || len(list.Agents) != 1 {
		return fmt.Errorf("finding the agent: there are %d: %w", len(list.Agents), err)
	}
	_, err = c.c.Admin(ctx, "entry", "create", "-s", fmt.Sprintf("unix:uid:%d", os.Getuid()),
		"-s", "agent:id:"+list.Agents[0].ID,
		"--id", controllerID, "--admin-role", "security")
	return err
}

// start starts the controller as the chart does.
func (c *crowd) start() error {
	dir := filepath.Join(c.c.Dir, "controller")
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return fmt.Errorf("making a folder: %w", err)
	}
	log, err := os.OpenFile(filepath.Join(dir, "log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return fmt.Errorf("making the controller's log: %w", err)
	}
	defer log.Close()
	var members []string
	for _, m := range c.c.Members {
		members = append(members, m.Address)
	}
	c.proc, err = c.c.Start("controller", []string{"SPIFFE_ENDPOINT_SOCKET=" + c.agent.Endpoint()}, log,
		filepath.Join(c.bin, "countersign"), "controller", "run",
		"--kubeconfig", c.login, "--cluster", "kube", "--member", strings.Join(members, ","),
		"--leader-election", chartNamespace)
	return err
}

func workloadIdentity() *unstructured.Unstructured {
	return &unstructured.Unstructured{
		Object: map[string]any{"apiVersion": "countersign.io/v1alpha1", "kind": "WorkloadIdentity"},
	}
}

func crowdName(i int) string { return fmt.Sprintf("web-%05d", i) }

// create makes n resources, by as many callers as a busy pipeline has, and returns how long that took.
func (c *crowd) create(ctx context.Context, n int) (time.Duration, error) {
	began := time.Now()
	all, ctx := errgroup.WithContext(ctx)
	all.SetLimit(16)
	for i := range n {
		all.Go(func() error {
			w := workloadIdentity()
			w.SetName(crowdName(i))
			w.Object["spec"] = map[string]any{
				"podSelector":      map[string]any{"matchLabels": map[string]any{"app": crowdName(i)}},
				"spiffeIDTemplate": "spiffe://" + trustDomain + "/apps/{k8s:ns}/" + crowdName(i),
			}
			return c.k.Create(ctx, w)
		})
	}
	if err := all.Wait(); err != nil {
		return 0, fmt.Errorf("making resources: %w", err)
	}
	return time.Since(began), nil
}

const statusWrites = "patch workloadidentities/status"

// ready waits until the controller has written n statuses, and all resources say Ready, and returns when that
// was. Until the statuses are written nobody lists the resources: the API server has enough to do.
func (c *crowd) ready(ctx context.Context, n int) (at time.Time, err error) {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Minute)
	defer cancel()
	go func() { // nothing comes of a controller that has ended
		select {
		case <-c.proc.Done():
			cancel()
		case <-ctx.Done():
		}
	}()
	if err := eventually(ctx, 20*time.Millisecond, func() error {
		count, err := c.k.audit.read()
		if err == nil && count[statusWrites] < n {
			err = fmt.Errorf("%d of %d resources have a status", count[statusWrites], n)
		}
		return err
	}); err != nil {
		return at, err
	}
	return at, eventually(ctx, time.Second, func() error {
		at = time.Now()
		list := &unstructured.UnstructuredList{
			Object: map[string]any{"apiVersion": "countersign.io/v1alpha1", "kind": "WorkloadIdentityList"},
		}
		if err := c.k.List(ctx, list); err != nil {
			return fmt.Errorf("listing the resources: %w", err)
		}
		ready, why := 0, ""
		for _, w := range list.Items {
			all, _, _ := unstructured.NestedSlice(w.Object, "status", "conditions")
			for _, one := range all {
				if is, _ := one.(map[string]any); is["type"] == "Ready" && is["status"] == "True" {
					ready++
				} else if is["type"] == "Ready" {
					why = fmt.Sprint(is["message"])
				}
			}
		}
		if ready != n {
			return fmt.Errorf("%d of %d resources are Ready: %s", ready, n, why)
		}
		return nil
	})
}

// spent is the CPU time of the API server, the controller and the members.
func (c *crowd) spent() (out [3]time.Duration, err error) {
	for i, pids := range [][]int{{c.k.proc.PID()}, {c.proc.PID()}, c.memberPIDs()} {
		if out[i], err = gauge.CPU(pids...); err != nil {
			return out, err
		}
	}
	return out, nil
}

// first has the controller find the resources there when it starts.
func (c *crowd) first(ctx context.Context, r *result, n int) error {
	created, err := c.create(ctx, n)
	if err != nil {
		return err
	}
	c.say("%d resources are there after %.1f s", n, created.Seconds())
	began := time.Now()
	if err := c.start(); err != nil {
		return err
	}
	before, err := c.spent()
	if err != nil {
		return err
	}
	m := gauge.Signing()
	at, err := c.ready(ctx, n)
	sig := m.Signature()
	if err != nil {
		return err
	}
	after, err := c.spent()
	if err != nil {
		return err
	}
	took := at.Sub(began).Seconds()
	each := func(i int) float64 { return us(after[i]-before[i]) / float64(n) }
	ratio := (each(1) + each(2)) / each(0) // the API server sets the pace, so the time says little about us
	c.sample("ResourcesReady", n, took, "s", created.Seconds(), "create-s", each(0), "api-us", each(1), "controller-us",
		each(2), "members-us", sig, "signature-us", ratio, "ours/api")
	r.add(check{got: ratio, bar: 0.25}, "%.2f times the API server's CPU", ratio)
	r.add(check{}, "all Ready after %.1f s", took)
	r.note("%d resources, made before the controller starts, in %.1f s by 16 callers at once; "+
		"then all are Ready after %.1f s, %.0f a second; "+
		"for each the API server took %.0f us of CPU, the controller %.0f, the three members %.0f; "+
		"a P-256 signature took %.0f",
		n, created.Seconds(), took, float64(n)/took, each(0), each(1), each(2), sig)
	return nil
}

// follow changes one resource, and waits until its entry is as it should be.
func (c *crowd) follow(ctx context.Context, i int, change func(*unstructured.Unstructured) error,
	ok func(*adminv1.Entry, error) bool) (time.Duration, error) {
	ctx, cancel := context.WithTimeout(ctx, 3*time.Minute)
	defer cancel()
	w := workloadIdentity()
	if err := c.k.Get(ctx, types.NamespacedName{Name: crowdName(i)}, w); err != nil {
		return 0, fmt.Errorf("reading a resource: %w", err)
	}
	entries, _, _ := unstructured.NestedStringSlice(w.Object, "status", "entries")
	if len(entries) != 1 {
		return 0, fmt.Errorf("resource %s has the entries %v", w.GetName(), entries)
	}
	id := entries[0]
	began := time.Now()
	if err := change(w); err != nil {
		return 0, fmt.Errorf("changing a resource: %w", err)
	}
	err := eventually(ctx, time.Millisecond, func() error {
		if e, err := c.admins[i%len(c.admins)].GetEntry(ctx, &adminv1.NameRequest{Name: id}); !ok(e, err) {
			return fmt.Errorf("the entry of %s has not followed: %w", crowdName(i), err)
		}
		return nil
	})
	return time.Since(began), err
}

func (c *crowd) hint(ctx context.Context, i int, hint string) (time.Duration, error) {
	return c.follow(ctx, i, func(w *unstructured.Unstructured) error {
		old := w.DeepCopy()
		if err := unstructured.SetNestedField(w.Object, hint, "spec", "hint"); err != nil {
			return err
		}
		return c.k.Patch(ctx, w, client.MergeFrom(old))
	}, func(e *adminv1.Entry, err error) bool { return err == nil && e.Hint == hint })
}

// changes measures single changes and deletions, the entry being asked for at each member in turn.
func (c *crowd) changes(ctx context.Context, r *result) error {
	const samples = 30
	for _, x := range []struct {
		name, what string
		do         func(i int) (time.Duration, error)
	}{
		{"ResourceChanged", "one changed", func(i int) (time.Duration, error) { return c.hint(ctx, i, "changed") }},
		{"ResourceDeleted", "one deleted", func(i int) (time.Duration, error) {
			return c.follow(ctx, i, func(w *unstructured.Unstructured) error { return c.k.Delete(ctx, w) },
				func(_ *adminv1.Entry, err error) bool { return status.Code(err) == codes.NotFound })
		}},
	} {
		var all []float64
		for i := range samples {
			took, err := x.do(i)
			if err != nil {
				return err
			}
			all = append(all, ms(took))
		}
		p := spreadOf(all)
		c.sample(x.name, samples, p.p50, "p50-ms", p.max, "max-ms")
		r.add(check{got: p.max, bar: 1000, moonshot: 100}, "%s: p50 %.0f ms, slowest %.0f ms", x.what, p.p50, p.max)
	}
	return nil
}

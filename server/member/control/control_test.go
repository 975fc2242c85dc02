package control

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/server/checks/kubesettings"
)

// someState has three entries, on pages of two.
type someState struct{}

func (someState) Level() uint32 { return 3 }

func (someState) Entries(after string, limit int) (page []*identity.Entry, next string) {
	if after == "" {
		return []*identity.Entry{{ID: "a", Revision: 7}, {ID: "b", ManagedBy: fmt.Sprint(limit)}}, "b"
	}
	return []*identity.Entry{{ID: "c"}}, ""
}

func (someState) KubeClusters() []identity.KubeCluster {
	return []identity.KubeCluster{{Name: "main"}, {Name: "edge", Kubeconfig: "/edge"}}
}

// The controller reads from the member's own state. This test has no admin API, so no read can reach the audit log.
func TestOwnState(t *testing.T) {
	own := localAdmin{nil, someState{}, func(context.Context) ([]*adminv1.KubeClusterStatus, error) {
		return []*adminv1.KubeClusterStatus{{Name: "edge"}}, nil
	}}
	var ids string
	for page := (&adminv1.ListRequest{PageSize: 2}); ; {
		res, err := own.ListEntries(t.Context(), page)
		if err != nil {
			t.Fatal(err)
		}
		for _, e := range res.Entries {
			ids += fmt.Sprint(e.Id, e.Revision, e.ManagedBy, " ")
		}
		if page.PageToken = res.NextPageToken; page.PageToken == "" {
			break
		}
	}
	if ids != "a7 b02 c0 " {
		t.Errorf("entries %q", ids)
	}
	kube, err := own.ListKubeClusters(t.Context(), &adminv1.ListRequest{})
	if err != nil || len(kube.KubeClusters) != 2 || kube.KubeClusters[1].Kubeconfig != "/edge" {
		t.Errorf("kube clusters %v, %v", kube, err)
	}
	if kube, err = own.ListKubeClusters(t.Context(), &adminv1.ListRequest{Status: true}); err != nil ||
		len(kube.Statuses) != 1 {
		t.Errorf("how they stand: %v, %v", kube, err)
	}
	want := &adminv1.ListFederationsResponse{}
	got, err := localFederations{nil, func(context.Context) (*adminv1.ListFederationsResponse, error) {
		return want, nil
	}}.ListFederations(t.Context(), nil)
	if got != want || err != nil {
		t.Errorf("federations %v, %v", got, err)
	}
}

// A task that fails is reported and restarted.
func TestFailingTask(t *testing.T) {
	c := Config{Faults: &Faults{}, Log: slog.New(slog.DiscardHandler)}
	c.Kubernetes.Bundle.Namespaces = "bundle=(yes"
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	c.supervise(ctx, "publishing the bundle in other namespaces",
		func(_ context.Context, report func(string, error)) error {
			if said := c.Faults.List(); len(said) > 0 { // the second time
				if len(said) != 1 || !strings.Contains(said[0], "in other namespaces failed and will be retried: ") ||
					!strings.Contains(said[0], "kubernetes.bundle.namespaces") {
					t.Errorf("%q", said)
				}
				report("", nil)
				if left := c.Faults.List(); len(left) != 0 {
					t.Errorf("once it is done: %q", left)
				}
				stop()
			}
			_, err := kubesettings.Namespaces(c.Kubernetes.Bundle.Namespaces)
			return err
		})
}

func (someState) ListIntentions(context.Context,
	*adminv1.ListIntentionsRequest) (*adminv1.ListIntentionsResponse, error) {
	return nil, identity.ErrInvalid
}

func (someState) IntentionStatus(context.Context,
	*adminv1.IntentionStatusRequest) (*adminv1.IntentionStatusResponse, error) {
	return nil, identity.ErrInvalid
}

// Without an admin API, a read that is not answered locally panics.
func TestOwnRules(t *testing.T) {
	own := localIntentions{nil, someState{}}
	_, listed := own.ListIntentions(t.Context(), nil)
	_, asked := own.IntentionStatus(t.Context(), nil)
	if listed == nil || asked == nil {
		t.Errorf("the member's errors are lost: %v, %v", listed, asked)
	}
}

func TestControllerThatFailsAfterEachStartBacksOff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var (
			tasks    task.Supervisor
			starts   atomic.Int32
			repaired atomic.Bool
		)
		c := Config{Faults: &Faults{}, Log: slog.New(slog.DiscardHandler)}
		ctx := tasks.Context(t.Context())
		go c.supervise(ctx, "signing", func(ctx context.Context, report func(string, error)) error {
			starts.Add(1)
			report("", nil)
			if repaired.Load() {
				<-ctx.Done()
			}
			return identity.ErrDenied
		})
		time.Sleep(10 * time.Minute)
		if starts.Load() > 20 || len(tasks.Failing()) != 1 {
			t.Errorf("got %d starts and the failing tasks %v, want at most 20 and one", starts.Load(), tasks.Failing())
		}
		repaired.Store(true)
		time.Sleep(3 * maxRetry)
		if got := tasks.Failing(); len(got) > 0 {
			t.Errorf("after the repair, the failing tasks are %v, want none", got)
		}
	})
}

package kube

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
)

func TestOnlyANewTokenEndsTheBackoffOfAWatch(t *testing.T) {
	f := newFakeAPI(t)
	synctest.Test(t, func(t *testing.T) {
		r := newJoinedRig(t, newClock())
		r.set(t, f.joined("old", nil))
		a := r.joinedAPI("edge")
		var lists atomic.Int32
		failing := func(*apiClient, string) source {
			return source{list: func(context.Context, metav1.ListOptions) (runtime.Object, error) {
				lists.Add(1)
				return nil, errors.New("rejected")
			}}
		}
		go watchAll(t.Context(), a, "pods", failing, table(&podTable{a: a}))
		time.Sleep(time.Second)
		synctest.Wait()
		for want, token := range []string{"old", "new"} {
			before := lists.Load()
			r.set(t, f.joined(token, nil))
			synctest.Wait()
			if got := int(lists.Load() - before); got != want {
				t.Errorf("the %s token caused %d lists, want %d", token, got, want)
			}
		}
	})
}

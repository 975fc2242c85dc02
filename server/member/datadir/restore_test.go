package datadir

import (
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/server/cluster/backup"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/featurelevel"
)

func TestRestorePromisesCopiesOnlyWithEpochs(t *testing.T) {
	for level, stay := range map[uint32]bool{featurelevel.Epochs - 1: false, featurelevel.Epochs: true} {
		steps := strings.Join(nextSteps(store.Summary{}, backup.Header{Level: level}, "start"), "\n")
		if strings.Contains(steps, "workloads still have") != stay ||
			strings.Contains(steps, "get its older value") == stay {
			t.Errorf("at level %d, want steps for copies that stay: %t, got\n%s", level, stay, steps)
		}
	}
}

func TestRestoreNamesADateOnlyForAConfirmedBackup(t *testing.T) {
	made := time.Date(2031, 3, 4, 5, 6, 7, 0, time.UTC)
	for _, confirmed := range []bool{true, false} {
		h := backup.Header{CreatedAt: made, Confirmed: confirmed}
		for _, advice := range []string{
			strings.Join(nextSteps(store.Summary{}, h, "start"), "\n"),
			kubernetesRescue(h, made.Add(time.Hour)),
			kubernetesRescue(h, made.Add(48*time.Hour)),
		} {
			if strings.Contains(advice, "2031-") != confirmed {
				t.Errorf("want a date: %t, got\n%s", confirmed, advice)
			}
		}
	}
}

func TestRestoreNamesTheChangesThatTookAccessAway(t *testing.T) {
	steps := strings.Join(nextSteps(store.Summary{}, backup.Header{}, "start"), "\n")
	for _, change := range []string{"bans", "evictions", "revocations", "denies", "deletions"} {
		if !strings.Contains(steps, change) {
			t.Errorf("the steps do not ask to repeat %s:\n%s", change, steps)
		}
	}
}

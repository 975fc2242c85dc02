package batching

import (
	"math/rand/v2"
	"slices"
	"time"
)

// maxOpen bounds the appointments that a Diary remembers. SVIDs of one lifetime need about ten.
const maxOpen = 64

// Diary gives out moments for renewals, so that a node's renewals fall together while those of many nodes stay spread
// evenly. It is not safe for concurrent use.
type Diary struct {
	// Seats is how many renewals may share a moment.
	Seats int
	open  []appointment
}

type appointment struct {
	at    time.Time
	taken int
}

// Book returns a moment from earliest on and within the given time: one that was given out before and has a free seat,
// or else a random one.
func (d *Diary) Book(now, earliest time.Time, within time.Duration) time.Time {
	if within <= 0 {
		return earliest
	}
	d.open = slices.DeleteFunc(d.open, func(a appointment) bool { return a.taken >= d.Seats || a.at.Before(now) })
	for i := range d.open {
		if a := &d.open[i]; !a.at.Before(earliest) && a.at.Sub(earliest) < within {
			a.taken++
			return a.at
		}
	}
	if len(d.open) == maxOpen {
		d.open = slices.Delete(d.open, 0, 1)
	}
	at := earliest.Add(rand.N(within))
	d.open = append(d.open, appointment{at: at, taken: 1})
	return at
}

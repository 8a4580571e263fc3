package main

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// stock is the saved state: the initial item count and the sales by customer. Sales are immutable,
// so two stocks merge without loss. A counter of remaining items could not be merged.
type stock struct {
	Items int            `json:"items"`
	Sold  map[string]int `json:"sold"`
}

func decode(data []byte) (s stock) {
	if err := json.Unmarshal(data, &s); err != nil {
		panic(fmt.Sprintf("cannot decode stock: %v", err))
	}
	return s
}

// encode is canonical: JSON sorts the customers.
func (s stock) encode() []byte {
	data, err := json.Marshal(s)
	if err != nil {
		panic(err)
	}
	return data
}

// with returns a copy of s with one more sale.
func (s stock) with(customer string, items int) stock {
	sold := maps.Clone(s.Sold)
	if sold == nil {
		sold = map[string]int{}
	}
	sold[customer] = items
	return stock{s.Items, sold}
}

// union combines the sales of two stocks, keeping the larger amount for each customer. It is
// commutative, associative and idempotent, as checkpoints.Merge requires.
func union(a, b stock) stock {
	out := stock{Items: max(a.Items, b.Items), Sold: map[string]int{}}
	for _, side := range []stock{a, b} {
		for customer, n := range side.Sold {
			out.Sold[customer] = max(out.Sold[customer], n)
		}
	}
	return out
}

// merge applies union to encoded stocks.
func merge(a, b []byte) []byte { return union(decode(a), decode(b)).encode() }

func (s stock) left() int {
	left := s.Items
	for _, n := range s.Sold {
		left -= n
	}
	return left
}

func (s stock) String() string {
	var sales []string
	for _, customer := range slices.Sorted(maps.Keys(s.Sold)) {
		sales = append(sales, fmt.Sprintf("%s %d", customer, s.Sold[customer]))
	}
	if len(sales) == 0 {
		sales = []string{"nothing sold"}
	}
	if left := s.left(); left < 0 {
		return fmt.Sprintf("%s; oversold by %d", strings.Join(sales, ", "), -left)
	}
	return fmt.Sprintf("%s; %d of %d left", strings.Join(sales, ", "), s.left(), s.Items)
}

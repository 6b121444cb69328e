package main

import (
	"encoding/json"
	"log"
	"net/http"
	"sync"
	"time"
)

func main() {
	var keyBySeat sync.Map

	http.HandleFunc("POST /book", func(w http.ResponseWriter, r *http.Request) {
		key := r.Header.Get("Epochfence-Call-Key")
		var args struct{ Seat int }
		json.NewDecoder(r.Body).Decode(&args)
		if args.Seat == 13 { // An overloaded backend: it answers 504, and writes a second later.
			time.AfterFunc(time.Second, func() { keyBySeat.LoadOrStore(args.Seat, key) })
			w.WriteHeader(http.StatusGatewayTimeout)
		} else if _, taken := keyBySeat.LoadOrStore(args.Seat, key); taken {
			w.WriteHeader(http.StatusConflict)
			w.Write([]byte("the seat is taken"))
		} else {
			json.NewEncoder(w).Encode(map[string]int{"seat": args.Seat})
		}
	})

	http.HandleFunc("POST /unbook", func(w http.ResponseWriter, r *http.Request) {
		var undo struct{ Arguments struct{ Seat int } }
		json.NewDecoder(r.Body).Decode(&undo)
		if keyBySeat.CompareAndDelete(undo.Arguments.Seat, r.Header.Get("Epochfence-Call-Key")) {
			log.Print("released a seat")
		}
	})

	log.Fatal(http.ListenAndServe("127.0.0.1:3000", nil))
}

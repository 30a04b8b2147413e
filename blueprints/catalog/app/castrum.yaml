category: app
